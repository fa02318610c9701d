// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/ddp/previous_outputs.hpp"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/zeros_like.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <utility>

#include "torch_ext/csrc/ddp/bucket_gradients.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {

PreviousOutputs::PreviousOutputs(const NamedTensors& parameters) {
  for (const auto& [name, parameter] : parameters) {
    names_.emplace(parameter.unsafeGetTensorImpl(), name);
    shapes_.emplace(name, as_real(parameter.detach()).sizes().vec());
  }
}

/// Returns the room that holds the outputs of exactly this bucket's parameters, or null.
const PreviousOutputs::Room* PreviousOutputs::find_room(const c10d::GradBucket& bucket,
                                                        at::ScalarType type) const {
  const std::vector<at::Tensor> parameters = bucket.getParameters();
  const auto room = rooms_.find(name_of(parameters.front()));
  if (room == rooms_.end() || room->second.flat.scalar_type() != type) return nullptr;
  const auto holds = [&](const auto& part, const at::Tensor& parameter) {
    return part.first == name_of(parameter) && part.second.is_same(outputs_.at(part.first));
  };
  return std::ranges::equal(room->second.parts, parameters, holds) ? &room->second : nullptr;
}

PreviousOutputs::Room PreviousOutputs::recall(const c10d::GradBucket& bucket,
                                              std::optional<at::ScalarType> type) {
  const at::NoGradGuard no_grad;
  const at::Tensor& buffer = bucket.getBuffer();
  const bool captures = is_capturing(buffer.device());
  const std::lock_guard lock(mutex_);
  if (const Room* const room = find_room(bucket, type.value_or(buffer.scalar_type()))) {
    is_captured_ = is_captured_ || captures;
    return *room;
  }
  BYZCCL_CHECK(!captures,
               "a CUDA graph cannot capture the first step with momentum or a previous output, "
               "or the first after a state was loaded: run one more step before the capture");
  const std::vector<at::Tensor> parameters = bucket.getParameters();
  const std::vector<at::Tensor> gradients = gradients_of(bucket);
  Room room{.flat = at::zeros_like(buffer, buffer.options().dtype(type))};
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    const auto name = names_.find(parameters[i].unsafeGetTensorImpl());
    BYZCCL_CHECK(name != names_.end(), "the hook was not told of a parameter of shape ",
                 parameters[i].sizes(), ", whose previous output the rule needs");
    const at::Tensor& gradient = gradients[i];
    const at::Tensor part = room.flat.as_strided(
        gradient.sizes(), gradient.strides(), gradient.storage_offset() - buffer.storage_offset());
    if (const auto output = outputs_.find(name->second); output != outputs_.end()) {
      part.copy_(output->second);
      room.known = true;
    }
    room.parts.emplace_back(name->second, part);
  }
  return room;
}

std::string PreviousOutputs::name_of(const at::Tensor& parameter) const {
  const auto name = names_.find(parameter.unsafeGetTensorImpl());
  return name == names_.end() ? "" : name->second;
}

void PreviousOutputs::keep(const at::Tensor& buffer, const Room& bucket) {
  const at::NoGradGuard no_grad;
  const std::lock_guard lock(mutex_);
  bucket.flat.copy_(buffer);
  for (const auto& [name, part] : bucket.parts) {
    outputs_.insert_or_assign(name, part);
    rooms_.erase(name);
  }
  rooms_.emplace(bucket.parts.front().first, Room{bucket.flat, bucket.parts, true});
}

NamedTensors PreviousOutputs::state() const {
  const std::lock_guard lock(mutex_);
  NamedTensors state;
  for (const auto& [name, output] : outputs_) state.emplace_back(name, output.clone());
  return state;
}

void PreviousOutputs::check(const NamedTensors& state) const {
  for (const auto& [name, output] : state) {
    const auto shape = shapes_.find(name);
    BYZCCL_CHECK(shape != shapes_.end() && output.sizes() == shape->second, "state of a parameter ",
                 name, " ", output.sizes(), ": the model has none");
  }
}

void PreviousOutputs::load(const NamedTensors& state) {
  std::map<std::string, at::Tensor> outputs;
  for (const auto& [name, output] : state) outputs.emplace(name, output.clone());
  const std::lock_guard lock(mutex_);
  if (!is_captured_) {
    outputs_ = std::move(outputs);
    rooms_.clear();
    return;
  }
  const at::NoGradGuard no_grad;
  for (const auto& [name, part] : outputs_) {
    if (const auto loaded = outputs.find(name); loaded != outputs.end()) {
      part.copy_(loaded->second);
    } else {
      part.zero_();
    }
  }
}

}  // namespace byzccl::torch
