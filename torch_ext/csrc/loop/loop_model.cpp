// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_model.hpp"

#include <ATen/ops/from_blob.h>
#include <torch/optim/optimizer.h>

#include <algorithm>
#include <mutex>

#include "torch_ext/csrc/replicas/master_weights.hpp"
#include "torch_ext/csrc/replicas/measurements.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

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

std::vector<at::Tensor> LoopModel::unstepped(const NamedTensors& parameters,
                                             const ::torch::optim::Optimizer* further) const {
  std::unordered_set<const void*> stepped;
  for (std::size_t i = 0; further != nullptr && i < further->param_groups().size(); ++i) {
    for (const at::Tensor& each : further->param_groups()[i].params())
      stepped.insert(each.unsafeGetTensorImpl());
  }
  for (const KnownOptimizer& optimizer : optimizers_) {
    for (const OptimizedParameter& each : optimizer.parameters)
      stepped.insert(each.parameter.unsafeGetTensorImpl());
  }
  std::vector<at::Tensor> others;
  for (const auto& [name, tensor] : parameters) {
    if (!stepped.contains(tensor.unsafeGetTensorImpl())) others.push_back(tensor);
  }
  return others;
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
  const std::size_t of_module = all.size();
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
  std::vector<at::Tensor> outside;
  for (std::size_t i = of_module; i < all.size(); ++i) outside.push_back(all[i].parameter);
  const std::vector<at::Tensor> replicated = unstepped(reducer_.replicated());
  for (const std::size_t index : replicas::find_master_weights(outside, replicated)) {
    replicas::HeldParameter& master = all[of_module + index];
    master.name = concat(index, " of the master weights");
    master.is_compared = master.is_trained = master.is_master = true;
    const auto origin = origins_.find(master.parameter.unsafeGetTensorImpl());
    if (origin != origins_.end()) master.origin = origin->second;
  }
  return all;
}

void LoopModel::note_origins(const KnownOptimizer& optimizer) {
  std::vector<const void*> keys;
  std::vector<at::Tensor> values;
  for (const OptimizedParameter& each : optimizer.parameters) {
    const at::Tensor& tensor = each.parameter;
    if (!is_unreduced(tensor) || !replicas::has_plain_values(tensor)) continue;
    if (is_capturing(tensor.device())) return;
    keys.push_back(tensor.unsafeGetTensorImpl());
    values.push_back(replicas::in_memory_order(tensor.variable_data()));
  }
  if (keys.empty()) return;
  const at::Tensor checksums = digests(values);
  for (std::size_t i = 0; i < keys.size(); ++i)
    origins_[keys[i]] = checksums.const_data_ptr<std::int64_t>()[i];
}

void LoopModel::forget_optimizers() {
  optimizers_.clear();
  origins_.clear();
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
  if (known == optimizers_.end()) note_origins(now);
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
  std::vector<at::Tensor> outside;
  for (std::size_t group = 0; group < optimizer.param_groups().size(); ++group) {
    const std::vector<at::Tensor>& tensors = optimizer.param_groups()[group].params();
    for (std::size_t place = 0; place < tensors.size(); ++place) {
      if (!is_unreduced(tensors[place]) || !tensors[place].grad().defined()) continue;
      names.push_back(name_in_optimizer(group, place));
      outside.push_back(tensors[place]);
    }
  }
  if (outside.empty()) return {};
  const std::vector<at::Tensor> reduced = unstepped(reducer_.managed(), &optimizer);
  for (const std::size_t index : replicas::find_copies(outside, reduced)) names[index].clear();
  std::erase(names, "");
  return names;
}

}  // namespace byzccl::torch
