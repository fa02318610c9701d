// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/backward_passes.hpp"

#include <ATen/ATen.h>
#include <c10/util/ScopeExit.h>
#include <torch/csrc/autograd/engine.h>

#include <unordered_set>
#include <utility>

#include "torch_ext/csrc/common/backward_errors.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {

BackwardPasses::BackwardPasses(std::function<void()> on_repeated_update)
    : on_repeated_update_(std::move(on_repeated_update)) {}

BackwardPasses::~BackwardPasses() {
  for (std::size_t i = 0; i < hooks_.size(); ++i) {
    try {
      parameters_[i].second.remove_hook(hooks_[i]);
    } catch (const std::exception&) {  // torch has already dropped the tensor's hooks.
    }
  }
}

/// Unlike the Reducer's hooks, those of a tensor outlast torch::load and casts.
void BackwardPasses::observe(const NamedTensors& parameters) {
  std::unordered_set<const void*> known;
  for (const auto& [name, each] : parameters_) known.insert(each.unsafeGetTensorImpl());
  for (const auto& each : parameters) {
    if (!known.insert(each.second.unsafeGetTensorImpl()).second) continue;
    const std::size_t index = parameters_.size();
    hooks_.push_back(each.second.register_hook([this, index](const at::Tensor&) { reach(index); }));
    parameters_.push_back(each);
  }
}

bool BackwardPasses::has_local_update() {
  look_for_update();
  return has_changed(before_updates_);
}

void BackwardPasses::look_for_update() {
  if (!at_local_pass_.values.defined() || stamps() == stamps_) return;
  Sample before = std::exchange(at_local_pass_, {});
  if (!has_changed(before)) return;
  if (before_updates_.values.defined()) return on_repeated_update_();
  before_updates_ = std::move(before);
}

std::vector<std::string> BackwardPasses::run(const at::Tensor& loss) {
  at_local_pass_ = before_updates_ = {};
  is_reached_.assign(parameters_.size(), false);
  is_local_ = false;
  const auto at_end = c10::make_scope_exit([this] { is_local_ = true; });
  loss.backward();
  std::vector<std::string> missed;
  for (std::size_t i = 0; i < parameters_.size(); ++i) {
    const auto& [name, parameter] = parameters_[i];
    if (!is_reached_[i] && parameter.requires_grad()) missed.push_back(name);
  }
  return missed;
}

bool BackwardPasses::has_changed(const Sample& since) const {
  if (!since.values.defined()) return false;
  const Sample now = sample();
  // torch::load changes both of these, and an optimizer at most one.
  if (now.data != since.data && now.version != since.version) return false;
  // A cast or a move is no update. Bytes are compared, because NaN differs from itself.
  return now.values.dtype() == since.values.dtype() &&
         now.values.device() == since.values.device() &&
         !now.values.view(at::kByte).equal(since.values.view(at::kByte));
}

void BackwardPasses::reach(std::size_t index) {
  const std::lock_guard lock(mutex_);
  if (!is_local_) {
    is_reached_[index] = true;
    return;
  }
  const int pass = ::torch::autograd::get_current_graph_task_id();
  if (std::exchange(last_pass_, pass) == pass) return;
  if (is_capturing(parameters_[index].second.device())) return;
  look_for_update();
  at_end_of_backward([this, before = stamps()] {
    const std::lock_guard at_end(mutex_);
    stamps_ = stamps();
    // torch::autograd::grad() calls the hooks too, but accumulates nothing.
    if (stamps_ == before) return;
    ++local_passes_;
    if (!at_local_pass_.values.defined()) at_local_pass_ = sample();
  });
}

std::vector<BackwardPasses::Stamp> BackwardPasses::stamps() const {
  std::vector<Stamp> all;
  all.reserve(parameters_.size());
  for (const auto& [name, parameter] : parameters_) {
    const at::Tensor& gradient = parameter.grad();
    all.push_back({decltype(Stamp::tensor)(gradient.getIntrusivePtr()),
                   gradient.defined() ? gradient._version() : 0});
  }
  return all;
}

BackwardPasses::Sample BackwardPasses::sample() const {
  constexpr std::int64_t kSampled = 1024;
  const c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
  std::vector<at::Tensor> pieces;
  pieces.reserve(parameters_.size());
  for (const auto& [name, parameter] : parameters_) {
    at::Tensor values = parameter.detach();
    if (!values.is_non_overlapping_and_dense()) values = values.contiguous();
    // An odd stride does not stay in one column of a usual layer.
    const std::int64_t stride = (values.numel() / kSampled) | 1;
    pieces.push_back(values.as_strided({values.numel() / stride}, {stride}));
  }
  const at::Tensor& first = parameters_.front().second;
  return {at::cat(pieces), first.const_data_ptr(), first._version()};
}

}  // namespace byzccl::torch
