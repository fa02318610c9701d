// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/optimizer_handles.hpp"

#include <ATen/ATen.h>
#include <torch/optim/optimizer.h>

#include <algorithm>
#include <bit>
#include <string_view>
#include <unordered_set>
#include <utility>

#include "torch_ext/csrc/loop/serialized_state.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

using ::torch::optim::Optimizer;

bool is_only_handle(const at::Tensor& tensor) {
  return tensor.use_count() == 1 && (!tensor.has_storage() || tensor.storage().use_count() == 1);
}

bool is_shared_memory(const OptimizerHandles::Value& value) {
  return value.tensor.defined() && !value.seen_tensor.defined();
}

std::int64_t bits_of(const c10::IValue& number) {
  return number.isInt() ? number.toInt() : std::bit_cast<std::int64_t>(number.toDouble());
}

/// Bytes are compared, because NaN differs from itself.
bool have_same_bytes(const at::Tensor& one, const at::Tensor& other) {
  const auto bytes = [](const at::Tensor& x) { return x.contiguous().view(-1).view(at::kByte); };
  return one.dtype() == other.dtype() && one.device() == other.device() &&
         bytes(one).equal(bytes(other));
}

bool is_overwritten(const OptimizerHandles::Value& value) {
  if (value.seen_tensor.defined()) return !have_same_bytes(value.tensor, value.seen_tensor);
  return value.number != value.seen_number;
}

/// Returns what a repair has made of the optimizer's `present` value, if it has changed that.
std::optional<c10::IValue> repaired(const OptimizerHandles::Value& value,
                                    const c10::IValue& present) {
  if (!is_overwritten(value) || present.isTensor() != value.tensor.defined()) return std::nullopt;
  if (present.isTensor()) {
    if (have_same_bytes(present.toTensor(), value.seen_tensor)) return value.tensor;
  } else if (bits_of(present) == value.seen_number) {
    return present.isInt() ? c10::IValue(value.number) : std::bit_cast<double>(value.number);
  }
  return std::nullopt;
}

}  // namespace

at::Tensor OptimizerHandles::Value::view() {
  return tensor.defined() ? tensor : at::from_blob(&number, {}, at::kLong);
}

bool OptimizerHandles::has_any(const std::function<bool(const Value&)>& predicate) const {
  return std::ranges::any_of(common_, predicate) ||
         std::ranges::any_of(parameters_, [&](const Parameter& each) {
           return std::ranges::any_of(each.state, std::cref(predicate));
         });
}

bool OptimizerHandles::has_live_tensor() const {
  return has_any([](const Value& x) { return is_shared_memory(x) && !is_only_handle(x.tensor); });
}

bool OptimizerHandles::has_stale_tensor() const {
  return has_any([](const Value& x) { return is_shared_memory(x) && is_only_handle(x.tensor); });
}

bool OptimizerHandles::has_copies() const {
  return has_any([](const Value& x) { return x.seen_tensor.defined() && x.tensor.numel() > 1; });
}

bool OptimizerHandles::awaits_write_back() const {
  return is_repaired_ && has_any([this](const Value& x) {
           return !is_shared_memory(x) && (!is_current_ || is_overwritten(x));
         });
}

std::vector<OptimizerHandles::Value>& OptimizerHandles::state_at(
    std::optional<std::size_t> parameter) {
  return parameter ? parameters_.at(*parameter).state : common_;
}

void OptimizerHandles::update(Optimizer& optimizer, bool is_needed, bool has_stepped) {
  is_repaired_ = false;
  is_needed |= update_parameters(optimizer);
  is_needed |= std::exchange(states_, optimizer.state().size()) != optimizer.state().size();
  is_current_ = is_known(optimizer);
  if (is_current_) return update_known(optimizer);
  if (parameters_.empty() || is_capturing(parameters_.front().tensor.device())) return;
  if (!has_stepped_ && !has_stepped) return;
  is_needed |= !std::exchange(has_stepped_, true);
  is_current_ = is_needed || has_stale_tensor();
  if (is_current_) update_serialized(optimizer);
}

bool OptimizerHandles::update_parameters(const Optimizer& optimizer) {
  bool has_changed = false;
  std::size_t index = 0;
  for (std::size_t group = 0; group < optimizer.param_groups().size(); ++group) {
    const std::vector<at::Tensor>& tensors = optimizer.param_groups()[group].params();
    for (std::size_t place = 0; place < tensors.size(); ++place, ++index) {
      if (index < parameters_.size() && parameters_[index].tensor.is_same(tensors[place])) continue;
      parameters_.resize(index);
      parameters_.push_back({tensors[place], group, place});
      has_changed = true;
    }
  }
  has_changed |= parameters_.size() != index;
  parameters_.resize(index);
  return has_changed;
}

void OptimizerHandles::update_known(Optimizer& optimizer) {
  common_.clear();
  obstacle_.reset();
  for (Parameter& each : parameters_) {
    const KnownState state = state_of(optimizer, each.tensor);
    std::size_t count = 0;
    const auto next = [&](std::string_view key) -> Value& {
      if (count == each.state.size()) each.state.emplace_back();
      Value& value = each.state[count++];
      if (value.key != key) value = {std::string(key)};
      return value;
    };
    if (state.step != nullptr) {
      Value& value = next("step");
      value.number = value.seen_number = *state.step;
    }
    for (const auto& [key, tensor] : state.tensors) {
      if (tensor == nullptr || !tensor->defined()) continue;
      if (Value& value = next(key); !value.tensor.is_same(*tensor)) value.tensor = *tensor;
    }
    each.state.resize(count);
  }
}

void OptimizerHandles::update_serialized(Optimizer& optimizer) {
  common_.clear();
  for (Parameter& each : parameters_) each.state.clear();
  {
    const SerializedState state(optimizer);
    obstacle_ = state.obstacle();
    // A second handle would hide that the optimizer has dropped a tensor. The values with a
    // parameter come last, and take precedence.
    std::unordered_set<const void*> seen;
    for (auto next = state.values().rbegin(); next != state.values().rend(); ++next) {
      const auto& [parameter, path] = next->first;
      const c10::IValue& value = next->second.value;
      if (!value.isTensor()) {
        state_at(parameter).push_back({path, {}, {}, bits_of(value), bits_of(value)});
      } else if (seen.insert(value.unsafeToTensorImpl()).second) {
        state_at(parameter).push_back({path, value.toTensor()});
      }
    }
  }
  const auto note_copy = [](Value& value) {  // Only the archive has held such a tensor.
    if (value.tensor.defined() && is_only_handle(value.tensor))
      value.seen_tensor = value.tensor.detach().clone();
  };
  std::ranges::for_each(common_, note_copy);
  for (Parameter& each : parameters_) std::ranges::for_each(each.state, note_copy);
}

void OptimizerHandles::write_back(Optimizer& optimizer) {
  if (!std::exchange(is_repaired_, false) || update_parameters(optimizer)) return;
  if (!is_known(optimizer)) return write_back_serialized(optimizer);
  for (const Parameter& each : parameters_) {
    std::int64_t* const step = state_of(optimizer, each.tensor).step;
    if (step == nullptr || each.state.empty()) continue;
    if (const auto count = repaired(each.state.front(), *step)) *step = count->toInt();
  }
}

void OptimizerHandles::write_back_serialized(Optimizer& optimizer) {
  SerializedState state(optimizer);
  bool has_changed = false;
  const auto replace_all = [&](std::optional<std::size_t> parameter) {
    for (const Value& value : state_at(parameter)) {
      const auto present = state.values().find({parameter, value.key});
      if (present == state.values().end()) continue;
      if (auto other = repaired(value, present->second.value)) {
        present->second.replace(std::move(*other));
        has_changed = true;
      }
    }
  };
  replace_all(std::nullopt);
  for (std::size_t index = 0; index < parameters_.size(); ++index) replace_all(index);
  try {
    if (has_changed) state.load();
  } catch (const c10::Error&) {  // It has no load(). The next check shows whether that matters.
  }
}

}  // namespace byzccl::torch
