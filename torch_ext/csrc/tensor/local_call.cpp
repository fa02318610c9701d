// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/local_call.hpp"

#include <ATen/ops/empty.h>

#include <byzccl/error.hpp>
#include <byzccl/limits.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/order.hpp>
#include <byzccl/segments.hpp>
#include <cstddef>

namespace byzccl::torch {

void check_call(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments) {
  const auto& [own, step, previous, weights, participating, cap] = arguments;
  BYZCCL_CHECK(!previous || previous->device() == stack.device(),
               "previous must be on the stack's device, ", stack.device().str(), ", is on ",
               previous->device().str());
  BYZCCL_CHECK(stack.dim() >= 1, "stack must be [n, ...], got a tensor without dimensions");
  BYZCCL_CHECK(step >= 0, "step must not be negative, got ", step);
  dtype_of(stack.scalar_type());  // throws for an unsupported dtype
  if (const auto n = stack.sym_size(0).maybe_as_int()) {
    BYZCCL_CHECK(!stack.is_cuda() || *n <= kMaxVectors, "n must be in [1, ", kMaxVectors,
                 "] on a CUDA device, got n = ", *n);
    BYZCCL_CHECK(*n >= 1 && *n <= rules::kMaxCpuVectors, "n must be in [1, ", max_cpu_vectors(rule),
                 "], got n = ", *n);
    // With weights or participation, only the library knows how many vectors take part.
    if (weights.empty() && !participating) cpu_plan(rule, static_cast<int>(*n));
    BYZCCL_CHECK(own >= -1 && own < *n, "own must be in [-1, n), got own = ", own, ", n = ", *n);
  }
  if (!previous) return;
  BYZCCL_CHECK(previous->scalar_type() == stack.scalar_type(),
               "previous must have the stack's dtype");
  BYZCCL_CHECK(previous->dim() + 1 == stack.dim() &&
                   previous->sym_sizes().equals(stack.sym_sizes().slice(1)),
               "previous must have the shape of one vector of the stack");
}

namespace {

/// Returns the votes of n vectors.
/// @throws InvalidArgument
std::vector<Vote> votes_of(std::size_t n, const CallerArguments& arguments) {
  const std::vector<double>& weights = arguments.weights;
  const auto& participating = arguments.participating;
  if (weights.empty() && !participating) return {};
  BYZCCL_CHECK(weights.empty() || weights.size() == n,
               "there must be a weight for each vector, got ", weights.size(), " for n = ", n);
  std::vector<Vote> votes(n, Vote{.participates = !participating});
  for (std::size_t i = 0; i < weights.size(); ++i) votes[i].weight = weights[i];
  for (const std::int64_t i : participating.value_or(std::vector<std::int64_t>())) {
    BYZCCL_CHECK(i >= 0 && i < static_cast<std::int64_t>(n), "no vector ", i, " for n = ", n);
    votes[static_cast<std::size_t>(i)].participates = true;
  }
  return votes;
}

/// Returns a view that repeats the first tensor, which stands for their stack in all checks.
at::Tensor like_stack_of(at::TensorList list) {
  std::vector<std::int64_t> sizes = list.at(0).sizes().vec();
  sizes.insert(sizes.begin(), std::ssize(list));
  return list[0].expand(sizes);
}

}  // namespace

LocalCall::LocalCall(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments)
    : like(stack), rows((check_call(like, rule, arguments), stack)) {
  take(rule, arguments);
}

LocalCall::LocalCall(at::TensorList list, const Rule& rule, const CallerArguments& arguments)
    : like(like_stack_of(list)), rows((check_call(like, rule, arguments), list)) {
  take(rule, arguments);
}

at::Tensor LocalCall::empty_vector() const {
  return at::empty(like.sizes().slice(1), like.options());
}

void LocalCall::take(const Rule& rule, const CallerArguments& arguments) {
  votes = votes_of(rows.x.size(), arguments);
  caller.own = static_cast<int>(arguments.own);
  caller.step = arguments.step;
  caller.votes = votes;
  caller.weight_cap = arguments.weight_cap;
  if (!arguments.previous || !row_of(rule.kind).needs_previous) return;
  previous = arguments.previous->contiguous().resolve_neg();
  caller.previous = previous.const_data_ptr();
}

void aggregate_entries(at::TensorList rows, std::int64_t n, at::TensorList previous,
                       const Rule& rule, CallerArguments arguments, std::vector<at::Tensor>* out,
                       Report* report) {
  BYZCCL_CHECK(n >= 1 && !rows.empty() && rows.size() % n == 0, "there must be n = ", n,
               " rows of each entry, got ", rows.size());
  const std::size_t entries = rows.size() / n;
  BYZCCL_CHECK(previous.empty() || previous.size() == entries, "previous must have ", entries,
               " entries, got ", previous.size());
  std::vector<LocalCall> calls;
  calls.reserve(entries);
  std::vector<Segment> segments;
  for (std::size_t entry = 0, first = 0; entry < entries; ++entry, first += n) {
    check_device(rows[first], "a row", at::kCPU);
    if (!previous.empty()) arguments.previous = previous[entry];
    const LocalCall& call = calls.emplace_back(rows.slice(first, n), rule, arguments);
    if (out != nullptr) out->push_back(call.empty_vector());
    segments.push_back({call.rows.x, call.rows.d, call.rows.dtype,
                        out != nullptr ? out->back().mutable_data_ptr() : nullptr,
                        call.caller.previous});
  }
  follow_torch_threads();
  aggregate_segments(segments, rule, calls.front().caller, report);
}

}  // namespace byzccl::torch
