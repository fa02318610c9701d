// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_precision.hpp"

#include <ATen/ATen.h>
#include <ATen/autocast_mode.h>
#include <c10/util/flat_hash_map.h>
#include <torch/csrc/autograd/functions/accumulate_grad.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <iterator>
#include <utility>

#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch {
namespace {

constexpr std::int64_t kMostExponent = LoopPrecision::LossScale::kMostExponent;

bool has_16_bits(at::ScalarType type) { return type == at::kHalf || type == at::kBFloat16; }

/// Returns the `parameters` and the leaves of the loss, each once. A pass also reaches tensors
/// outside of the module, such as a discriminator's.
std::vector<at::Tensor> with_leaves_of(const at::Tensor& loss, std::vector<at::Tensor> parameters) {
  using ::torch::autograd::Node;
  ska::flat_hash_set<const void*> seen(8 * parameters.size());
  for (const at::Tensor& each : parameters) seen.insert(each.unsafeGetTensorImpl());
  std::vector<const Node*> open{loss.grad_fn().get()};
  while (!open.empty()) {
    const Node* const node = open.back();
    open.pop_back();
    if (node == nullptr || !seen.insert(node).second) continue;
    for (const auto& edge : node->next_edges()) open.push_back(edge.function.get());
    if (!node->next_edges().empty()) continue;
    const auto* const leaf = dynamic_cast<const ::torch::autograd::AccumulateGrad*>(node);
    if (leaf != nullptr && seen.insert(leaf->variable.unsafeGetTensorImpl()).second)
      parameters.push_back(leaf->variable);
  }
  return parameters;
}

/// Returns the real values of the gradients that exist.
std::vector<at::Tensor> gradients_of(const std::vector<at::Tensor>& parameters) {
  std::vector<at::Tensor> gradients;
  gradients.reserve(parameters.size());
  for (const at::Tensor& each : parameters) {
    if (!each.defined() || !each.grad().defined()) continue;
    at::Tensor& gradient = each.mutable_grad();
    if (gradient.is_sparse()) gradient = gradient.coalesce();
    gradients.push_back(as_real(gradient.is_sparse() ? gradient._values() : gradient));
  }
  return gradients;
}

/// After a local pass, BackwardPasses would take a new version of a gradient for a write of the
/// program, and wait for the device.
void multiply_gradients(const std::vector<at::Tensor>& parameters, double factor,
                        bool keeps_versions) {
  std::vector<at::Tensor> gradients = gradients_of(parameters);
  if (gradients.empty()) return;
  if (keeps_versions)
    std::ranges::transform(gradients, gradients.begin(), &at::Tensor::variable_data);
  // With a number, the CPU would make and cast a tensor of it for each gradient.
  if (std::ranges::all_of(gradients, &at::Tensor::is_cpu))
    return at::_foreach_mul_(gradients, at::scalar_tensor(factor, at::kFloat));
  at::_foreach_mul_(gradients, factor);
}

}  // namespace

detail::Autocast::Autocast(at::DeviceType device, at::ScalarType type)
    : device_(device),
      was_enabled_(at::autocast::is_autocast_enabled(device)),
      last_type_(at::autocast::get_autocast_dtype(device)) {
  at::autocast::increment_nesting();
  if (!has_16_bits(type)) return;
  at::autocast::set_autocast_dtype(device, type);
  at::autocast::set_autocast_enabled(device, true);
}

detail::Autocast::~Autocast() {
  // The cache has casts of the parameters, which the next update makes stale.
  if (at::autocast::decrement_nesting() == 0) at::autocast::clear_cache();
  at::autocast::set_autocast_enabled(device_, was_enabled_);
  at::autocast::set_autocast_dtype(device_, last_type_);
}

LoopPrecision::LoopPrecision(const MixedPrecision& options, const NamedTensors& parameters)
    : options_(options) {
  BYZCCL_CHECK(options.compute == at::kFloat || has_16_bits(options.compute),
               "mixed_precision.compute must be float32, bfloat16 or float16, got ",
               c10::toString(options.compute));
  BYZCCL_CHECK(options.clip_norm.value_or(1) > 0,
               "mixed_precision.clip_norm must be positive, got ", options.clip_norm.value_or(1));
  int exponent = 0;
  BYZCCL_CHECK(std::frexp(options.initial_loss_scale, &exponent) == 0.5 &&
                   std::abs(exponent - 1) <= kMostExponent,
               "mixed_precision.initial_loss_scale must be a power of two from 2^-", kMostExponent,
               " to 2^", kMostExponent, ", got ", options.initial_loss_scale);
  BYZCCL_CHECK(options.growth_interval > 0,
               "mixed_precision.growth_interval must be positive, got ", options.growth_interval);
  check_master_weights(parameters);
  if (scales()) state_ = at::empty({2}, at::kLong);
  load(std::nullopt);
}

void LoopPrecision::check_master_weights(const NamedTensors& parameters) const {
  if (!has_16_bits(options_.compute)) return;
  for (const auto& [name, each] : parameters) {
    BYZCCL_CHECK(!each.requires_grad() || !has_16_bits(each.scalar_type()), "the parameter ", name,
                 " has only 16 bits. In mixed precision, the module holds the master weights: keep "
                 "it in float32, and run its forward pass in replica.autocast()");
  }
}

/// A fault may have left any bits in the state.
LoopPrecision::LossScale LoopPrecision::read() const {
  const std::int64_t* const values = state_.const_data_ptr<std::int64_t>();
  return {std::clamp(values[0], -kMostExponent, kMostExponent),
          std::clamp<std::int64_t>(values[1], 0, options_.growth_interval - 1)};
}

void LoopPrecision::write(LossScale scale) {
  std::int64_t* const values = state_.mutable_data_ptr<std::int64_t>();
  values[0] = std::clamp(scale.exponent, -kMostExponent, kMostExponent);
  values[1] = scale.updates;
}

double LoopPrecision::factor() const {
  return scales() ? std::ldexp(1.0, static_cast<int>(read().exponent)) : 1;
}

std::optional<LoopPrecision::LossScale> LoopPrecision::saved() const {
  return scales() ? std::optional(read()) : std::nullopt;
}

void LoopPrecision::load(std::optional<LossScale> scale) {
  if (scales()) write(scale.value_or(LossScale{std::ilogb(options_.initial_loss_scale)}));
  has_new_gradients_ = false;
  before_update_.reset();
}

/// The pass may repair the scale. Its result then has the scale of the other ranks, so the factor
/// is read again.
void LoopPrecision::run(const at::Tensor& loss, const std::vector<at::Tensor>& parameters,
                        bool is_local, const std::function<void(const at::Tensor&)>& pass) {
  if (!scales()) return pass(loss);
  before_update_.reset();
  const std::vector<at::Tensor> leaves = with_leaves_of(loss, parameters);
  multiply_gradients(leaves, factor(), is_local);
  try {
    const at::AutoGradMode with_gradients(true);
    pass(loss * factor());
  } catch (...) {
    multiply_gradients(leaves, 1 / factor(), is_local);
    throw;
  }
  multiply_gradients(leaves, 1 / factor(), is_local);
}

/// Only a reduced gradient is the same on all ranks, so no other may change the scale.
bool LoopPrecision::skips(const std::vector<at::Tensor>& parameters,
                          const std::function<bool(const at::Tensor&)>& counts) {
  if (!scales()) return false;
  std::vector<at::Tensor> tested;
  std::ranges::copy_if(parameters, std::back_inserter(tested), counts);
  const bool overflows = !std::ranges::all_of(torch::largest_magnitudes(gradients_of(tested)),
                                              [](double size) { return std::isfinite(size); });
  if (std::exchange(has_new_gradients_, false)) {
    const LossScale scale = before_update_.emplace(read());
    const bool grows = scale.updates + 1 == options_.growth_interval;
    write(grows ? LossScale{scale.exponent + 1} : LossScale{scale.exponent, scale.updates + 1});
  }
  if (overflows && before_update_) write({before_update_->exponent - 1});
  return overflows;
}

/// The formula is that of torch.nn.utils.clip_grad_norm_(). LibTorch's own waits for the device.
void LoopPrecision::clip(const std::vector<at::Tensor>& parameters) const {
  const std::vector<at::Tensor> gradients = gradients_of(parameters);
  if (gradients.empty()) return;
  const at::Tensor norm = at::linalg_vector_norm(at::stack(at::_foreach_norm(gradients)));
  at::_foreach_mul_(gradients, ((norm + 1e-6).reciprocal() * *options_.clip_norm).clamp_max(1));
}

}  // namespace byzccl::torch
