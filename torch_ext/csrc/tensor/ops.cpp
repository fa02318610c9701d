// SPDX-License-Identifier: MIT
// torch.ops.byzccl: functional operators with Meta kernels; aggregate also has a CUDA kernel. They
// are not differentiable, so backward raises. The collectives are in backend/.

#include <ATen/ops/empty.h>
#include <torch/csrc/autograd/autograd_not_implemented_fallback.h>
#include <torch/library.h>

#include <byzccl/aggregate.hpp>
#include <byzccl/attack.hpp>
#include <byzccl/error.hpp>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "torch_ext/csrc/tensor/local_call.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

/// Calls f; the library's InvalidArgument becomes a ValueError in Python.
template <class F>
auto as_value_error(F&& f) {
  try {
    return f();
  } catch (const InvalidArgument& error) {
    TORCH_CHECK_VALUE(false, error.what());
  }
}

using Numbers = std::optional<c10::ArrayRef<double>>;
using Indices = std::optional<c10::ArrayRef<std::int64_t>>;

/// Collects the operator's arguments other than the stack and the rule.
CallerArguments arguments_of(std::int64_t own, std::int64_t step,
                             const std::optional<at::Tensor>& previous, const Numbers& weights,
                             const Indices& participating, double weight_cap) {
  CallerArguments arguments{.own = own, .step = step, .previous = previous};
  if (weights) arguments.weights = weights->vec();
  if (participating) arguments.participating = participating->vec();
  arguments.weight_cap = weight_cap;
  return arguments;
}

/// Allocates a tensor shaped like one vector of `stack` [n, ...].
at::Tensor empty_vector(const at::Tensor& stack) {
  return at::empty_symint(stack.sym_sizes().slice(1), stack.options());
}

at::Tensor aggregate_cpu(const at::Tensor& stack, const Rule& rule,
                         const CallerArguments& arguments) {
  check_device(stack, "stack", at::kCPU);
  const LocalCall call(stack, rule, arguments);
  at::Tensor out = empty_vector(stack);
  follow_torch_threads();
  aggregate(call.rows.x, call.rows.d, call.rows.dtype, rule, out.mutable_data_ptr(), call.caller);
  return out;
}

at::Tensor aggregate_cuda(const at::Tensor& stack, const Rule& rule,
                          const CallerArguments& arguments) {
  const LocalCall call(stack, rule, arguments);
  return cuda_part(call.device()).aggregate(call, rule);
}

at::Tensor aggregate_meta(const at::Tensor& stack, const Rule& rule,
                          const CallerArguments& arguments) {
  check_call(stack, rule, arguments);
  return empty_vector(stack);
}

/// Gives one of those three the signature of the operator.
template <auto kKernel>
at::Tensor aggregate_with(const at::Tensor& stack, std::string_view rule_text, std::int64_t own,
                          std::int64_t step, const std::optional<at::Tensor>& previous,
                          const Numbers& weights, const Indices& participating, double weight_cap) {
  return as_value_error([&] {
    return kKernel(stack, Rule::parse(rule_text),
                   arguments_of(own, step, previous, weights, participating, weight_cap));
  });
}

std::vector<at::Tensor> aggregate_entries_cpu(at::TensorList rows, std::int64_t n,
                                              std::string_view rule_text, std::int64_t own,
                                              std::int64_t step, at::TensorList previous,
                                              const Numbers& weights, const Indices& participating,
                                              double weight_cap) {
  return as_value_error([&] {
    std::vector<at::Tensor> out;
    aggregate_entries(rows, n, previous, Rule::parse(rule_text),
                      arguments_of(own, step, {}, weights, participating, weight_cap), &out,
                      nullptr);
    return out;
  });
}

/// The kernels take one pointer for each vector, so there must be one entry.
std::vector<at::Tensor> aggregate_entries_cuda(at::TensorList rows, std::int64_t n,
                                               std::string_view rule_text, std::int64_t own,
                                               std::int64_t step, at::TensorList previous,
                                               const Numbers& weights, const Indices& participating,
                                               double weight_cap) {
  return as_value_error([&] {
    BYZCCL_CHECK(n >= 1 && std::ssize(rows) == n && previous.size() <= 1,
                 "on a CUDA device, a vector must have one entry");
    const Rule rule = Rule::parse(rule_text);
    CallerArguments arguments = arguments_of(own, step, {}, weights, participating, weight_cap);
    if (!previous.empty()) arguments.previous = previous[0];
    const LocalCall call(rows, rule, arguments);
    return std::vector{cuda_part(call.device()).aggregate(call, rule)};
  });
}

/// Allocates [m, ...] for a stack [n, ...].
at::Tensor empty_rows(const at::Tensor& stack, const c10::SymInt& m) {
  c10::SymDimVector sizes(stack.sym_sizes().begin(), stack.sym_sizes().end());
  sizes[0] = m;
  return at::empty_symint(sizes, stack.options());
}

at::Tensor pre_aggregate_cpu(const at::Tensor& stack, std::string_view text, std::int64_t step) {
  return as_value_error([&] {
    const auto steps = PreAggregations::parse(text);
    check_device(stack, "stack", at::kCPU);
    const StackRows rows(stack);
    const int m = plan(steps, static_cast<int>(rows.x.size())).n;
    at::Tensor made = empty_rows(stack, m);
    std::vector<void*> out;
    for (int i = 0; i < m; ++i) out.push_back(made.select(0, i).mutable_data_ptr());
    follow_torch_threads();
    pre_aggregate(rows.x, rows.d, rows.dtype, steps, out, {.step = step});
    return made;
  });
}

at::Tensor pre_aggregate_cuda(const at::Tensor& stack, std::string_view /*text*/,
                              std::int64_t /*step*/) {
  TORCH_CHECK_VALUE(false, "pre_aggregate works on the CPU, and the stack is on ",
                    stack.device().str(),
                    ": move it with .cpu(), or put the pre-aggregations before the rule of "
                    "aggregate()");
}

at::Tensor pre_aggregate_meta(const at::Tensor& stack, std::string_view text, std::int64_t step) {
  return as_value_error([&] {
    const auto steps = PreAggregations::parse(text);
    BYZCCL_CHECK(stack.dim() >= 1, "stack must be [n, ...], got a tensor without dimensions");
    BYZCCL_CHECK(step >= 0, "step must not be negative, got ", step);
    dtype_of(stack.scalar_type());  // throws for an unsupported dtype
    c10::SymInt m = stack.sym_size(0);
    if (const auto n = m.maybe_as_int()) {
      BYZCCL_CHECK(*n >= 1 && *n <= kMaxVectors, "n must be in [1, ", kMaxVectors,
                   "], got n = ", *n);
      m = plan(steps, static_cast<int>(*n)).n;
    } else if (steps.bucketing) {
      m = (m + *steps.bucketing->s - 1) / *steps.bucketing->s;
    }
    return empty_rows(stack, m);
  });
}

int to_int(std::int64_t value, std::string_view name) {
  BYZCCL_CHECK(value >= 0 && value <= kMaxVectors, name, " must be in [0, ", kMaxVectors, "], got ",
               value);
  return static_cast<int>(value);
}

at::Tensor craft_cpu(const at::Tensor& honest, std::string_view attack, std::int64_t n,
                     std::int64_t f, std::int64_t rank, std::int64_t step,
                     std::optional<std::string_view> rule, std::int64_t receiver,
                     const std::optional<c10::ArrayRef<double>>& weights) {
  return as_value_error([&] {
    AttackContext context{.n = to_int(n, "n"),
                          .f = to_int(f, "f"),
                          .step = step,
                          .rank = to_int(rank, "rank"),
                          .receiver = to_int(receiver, "receiver")};
    if (rule) context.rule = Rule::parse(*rule);
    if (weights) context.weights = *weights;
    check_device(honest, "honest", at::kCPU);
    const StackRows rows(honest);
    at::Tensor out = empty_vector(honest);
    follow_torch_threads();
    craft(Attack::parse(attack), rows.x, rows.d, rows.dtype, context, out.mutable_data_ptr());
    return out;
  });
}

at::Tensor craft_meta(const at::Tensor& honest, std::string_view attack, std::int64_t /*n*/,
                      std::int64_t /*f*/, std::int64_t /*rank*/, std::int64_t /*step*/,
                      std::optional<std::string_view> rule, std::int64_t /*receiver*/,
                      const std::optional<c10::ArrayRef<double>>& /*weights*/) {
  return as_value_error([&] {
    BYZCCL_CHECK(honest.dim() >= 1, "honest must be [h, ...]");
    Attack::parse(attack);
    if (rule) Rule::parse(*rule);
    return empty_vector(honest);
  });
}

}  // namespace
}  // namespace byzccl::torch

// This is outside the namespace because the macros refer to ::torch without the leading colons.
namespace ops = byzccl::torch;

TORCH_LIBRARY(byzccl, m) {
  m.def(
      "aggregate(Tensor stack, str rule, int own=-1, int step=0, Tensor? previous=None, "
      "float[]? weights=None, int[]? participating=None, float weight_cap=2.0) -> Tensor",
      {at::Tag::pt2_compliant_tag});
  // This one is private to byzccl._rules.local, which never calls it in a compiled graph.
  m.def(
      "_aggregate_entries(Tensor[] rows, int n, str rule, int own, int step, Tensor[] previous, "
      "float[]? weights=None, int[]? participating=None, float weight_cap=2.0) -> Tensor[]");
  m.def("pre_aggregate(Tensor stack, str steps, int step=0) -> Tensor",
        {at::Tag::pt2_compliant_tag});
  m.def(
      "craft(Tensor honest, str attack, int n, int f, int rank, int step, str? rule=None, "
      "int receiver=0, float[]? weights=None) -> Tensor",
      {at::Tag::pt2_compliant_tag});
}

TORCH_LIBRARY_IMPL(byzccl, CPU, m) {
  m.impl("aggregate", &ops::aggregate_with<ops::aggregate_cpu>);
  m.impl("_aggregate_entries", &ops::aggregate_entries_cpu);
  m.impl("pre_aggregate", &ops::pre_aggregate_cpu);
  m.impl("craft", &ops::craft_cpu);
}

TORCH_LIBRARY_IMPL(byzccl, CUDA, m) {
  m.impl("aggregate", &ops::aggregate_with<ops::aggregate_cuda>);
  m.impl("_aggregate_entries", &ops::aggregate_entries_cuda);
  m.impl("pre_aggregate", &ops::pre_aggregate_cuda);
}

TORCH_LIBRARY_IMPL(byzccl, Meta, m) {
  m.impl("aggregate", &ops::aggregate_with<ops::aggregate_meta>);
  m.impl("pre_aggregate", &ops::pre_aggregate_meta);
  m.impl("craft", &ops::craft_meta);
}

TORCH_LIBRARY_IMPL(byzccl, Autograd, m) {
  m.impl("aggregate", torch::autograd::autogradNotImplementedFallback());
  m.impl("_aggregate_entries", torch::autograd::autogradNotImplementedFallback());
  m.impl("pre_aggregate", torch::autograd::autogradNotImplementedFallback());
  m.impl("craft", torch::autograd::autogradNotImplementedFallback());
}
