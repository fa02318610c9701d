// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/local_call.hpp"

#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <cstddef>

namespace byzccl::torch {

void check_devices(const at::Tensor& stack, const CallerArguments& arguments) {
  const auto& previous = arguments.previous;
  BYZCCL_CHECK(!previous || previous->device() == stack.device(),
               "previous must be on the stack's device, ", stack.device().str(), ", is on ",
               previous->device().str());
}

void check_call(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments) {
  const auto& [own, step, previous, weights, participating, cap] = arguments;
  check_devices(stack, arguments);
  BYZCCL_CHECK(stack.dim() >= 1, "stack must be [n, ...], got a tensor without dimensions");
  BYZCCL_CHECK(step >= 0, "step must not be negative, got ", step);
  dtype_of(stack.scalar_type());  // throws for an unsupported dtype
  if (const auto n = stack.sym_size(0).maybe_as_int()) {
    BYZCCL_CHECK(*n >= 1 && *n <= kMaxVectors, "n must be in [1, ", kMaxVectors, "], got n = ", *n);
    // With weights or participation, only the library knows how many vectors take part.
    if (weights.empty() && !participating) plan(rule, static_cast<int>(*n));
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

}  // namespace

LocalCall::LocalCall(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments)
    : rows((check_call(stack, rule, arguments), stack)), votes(votes_of(rows.x.size(), arguments)) {
  caller.own = static_cast<int>(arguments.own);
  caller.step = arguments.step;
  caller.votes = votes;
  caller.weight_cap = arguments.weight_cap;
  if (!arguments.previous || !row_of(rule.kind).needs_previous) return;
  previous = arguments.previous->contiguous().resolve_neg();
  caller.previous = previous.const_data_ptr();
}

}  // namespace byzccl::torch
