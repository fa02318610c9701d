// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_model.hpp"

#include <ATen/ops/from_blob.h>
#include <torch/optim/optimizer.h>

#include <algorithm>
#include <mutex>
#include <unordered_map>

namespace byzccl::torch {
namespace {

/// The parameters of all living replicas, because one optimizer may train several.
struct WrappedParameters {
  std::mutex mutex;
  std::unordered_multiset<const void*> all;
};

WrappedParameters& wrapped_parameters() {
  static auto& wrapped = *new WrappedParameters;  // A replica may end while the process exits.
  return wrapped;
}

std::string name_in_optimizer(std::size_t group, std::size_t place) {
  return concat("parameter ", place, " of group ", group);
}

at::Tensor* step_of(OptimizedParameter& each) {
  const auto found = std::ranges::find(each.state, "step", &NamedTensors::value_type::first);
  return found == each.state.end() ? nullptr : &found->second;
}

}  // namespace

LoopModel::LoopModel(const NamedTensors& parameters, const NamedTensors& buffers,
                     const ModuleReducer& reducer)
    : parameters_(parameters), buffers_(buffers), reducer_(reducer) {
  for (const auto& [name, tensor] : parameters) own_.insert(tensor.unsafeGetTensorImpl());
  const std::lock_guard lock(wrapped_parameters().mutex);
  wrapped_parameters().all.insert(own_.begin(), own_.end());
}

LoopModel::~LoopModel() {
  auto& [mutex, all] = wrapped_parameters();
  const std::lock_guard lock(mutex);
  for (const void* const each : own_) all.erase(all.find(each));
}

bool LoopModel::is_unreduced(const at::Tensor& parameter) const {
  if (own_.contains(parameter.unsafeGetTensorImpl())) return false;
  const std::lock_guard lock(wrapped_parameters().mutex);
  return !wrapped_parameters().all.contains(parameter.unsafeGetTensorImpl());
}

replicas::HeldParameters LoopModel::held() {
  std::unordered_set<const void*> compared;
  for (const auto& [name, tensor] : reducer_.replicated())
    compared.insert(tensor.unsafeGetTensorImpl());
  replicas::HeldParameters all;
  std::unordered_map<const void*, std::size_t> places;
  for (const auto& [name, tensor] : parameters_) {
    const void* const key = tensor.unsafeGetTensorImpl();
    if (tensor.defined() && places.try_emplace(key, all.size()).second)
      all.push_back({name, tensor, compared.contains(key), compared.contains(key)});
  }
  for (KnownOptimizer& optimizer : optimizers_) {
    for (std::size_t i = 0; i < optimizer.parameters.size(); ++i) {
      const OptimizedParameter& each = optimizer.parameters[i];
      const void* const key = each.parameter.unsafeGetTensorImpl();
      if (is_unreduced(each.parameter) && places.try_emplace(key, all.size()).second)
        all.push_back({name_in_optimizer(each.group, each.place), each.parameter, false, false});
      if (!places.contains(key)) continue;  // Another replica has it.
      for (const auto& [name, tensor] : each.state) {
        all[places.at(key)].state[name] =
            tensor.defined() ? tensor : at::from_blob(&optimizer.steps[i].now, {}, at::kLong);
      }
    }
  }
  return all;
}

bool LoopModel::knows(const ::torch::optim::Optimizer& optimizer) const {
  return std::ranges::count(optimizers_, &optimizer, &KnownOptimizer::address) > 0;
}

void LoopModel::note_repair() {
  for (KnownOptimizer& optimizer : optimizers_) optimizer.is_repaired = true;
}

void LoopModel::before_update(::torch::optim::Optimizer& optimizer) {
  const auto known = std::ranges::find(optimizers_, &optimizer, &KnownOptimizer::address);
  if (known == optimizers_.end() || !std::exchange(known->is_repaired, false)) return;
  std::vector<OptimizedParameter> present = parameters_of(optimizer);
  for (std::size_t i = 0; i < std::min(present.size(), known->steps.size()); ++i) {
    at::Tensor* const step = step_of(present[i]);
    if (step == nullptr || !present[i].parameter.is_same(known->parameters[i].parameter)) continue;
    std::int64_t& count = *step->mutable_data_ptr<std::int64_t>();
    if (count == known->steps[i].seen) count = known->steps[i].now;
  }
}

bool LoopModel::after_update(::torch::optim::Optimizer& optimizer) {
  KnownOptimizer now{&optimizer, parameters_of(optimizer), {}};
  now.steps.resize(now.parameters.size());
  for (std::size_t i = 0; i < now.parameters.size(); ++i) {
    if (at::Tensor* const step = step_of(now.parameters[i])) {
      const std::int64_t count = *std::exchange(*step, {}).const_data_ptr<std::int64_t>();
      now.steps[i] = {count, count};
    }
  }
  // A new optimizer of the same parameters takes the place of the old one.
  const auto known = std::ranges::find_if(optimizers_, [&](const KnownOptimizer& each) {
    return each.address == now.address ||
           std::ranges::equal(each.parameters, now.parameters, [](const auto& a, const auto& b) {
             return a.parameter.is_same(b.parameter);
           });
  });
  KnownOptimizer& place = known == optimizers_.end() ? optimizers_.emplace_back() : *known;
  place = std::move(now);
  place.last_call = ++calls_;
  constexpr std::int64_t kMostIdleCalls = 64;
  return std::all_of(&place + 1, &optimizers_.back() + 1, [this](const KnownOptimizer& later) {
    return calls_ - later.last_call > kMostIdleCalls;
  });
}

std::vector<std::string> LoopModel::unreduced(const ::torch::optim::Optimizer& optimizer) const {
  std::vector<std::string> names;
  for (std::size_t group = 0; group < optimizer.param_groups().size(); ++group) {
    const std::vector<at::Tensor>& tensors = optimizer.param_groups()[group].params();
    for (std::size_t place = 0; place < tensors.size(); ++place) {
      if (is_unreduced(tensors[place]) && tensors[place].grad().defined())
        names.push_back(name_in_optimizer(group, place));
    }
  }
  return names;
}

}  // namespace byzccl::torch
