// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_model.hpp"

#include <torch/optim/optimizer.h>

#include <algorithm>
#include <iterator>
#include <mutex>
#include <ranges>
#include <utility>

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

/// Several optimizers may train a parameter, and each has its own state under the same keys.
void add_state(std::map<std::string, at::Tensor>& all,
               std::vector<OptimizerHandles::Value>& state) {
  for (OptimizerHandles::Value& value : state) {
    std::string key = value.key;
    for (int use = 2; all.contains(key); ++use) key = concat(value.key, " (", use, ")");
    all[key] = value.view();
  }
}

}  // namespace

LoopModel::LoopModel(const NamedTensors& parameters, const NamedTensors& buffers,
                     const ModuleReducer& reducer, at::Tensor loss_scale, int part)
    : parameters_(parameters),
      buffers_(buffers),
      reducer_(reducer),
      loss_scale_(std::move(loss_scale)),
      label_(concat("part ", part)) {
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
    for (const auto& each : optimizer.handles.parameters())
      stepped.insert(each.tensor.unsafeGetTensorImpl());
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
      all.push_back({name, tensor, compared.contains(key) ? label_ : "", compared.contains(key)});
  }
  const std::size_t of_module = all.size();
  for (KnownOptimizer& optimizer : optimizers_) {
    for (OptimizerHandles::Parameter& each : optimizer.handles.parameters()) {
      const void* const key = each.tensor.unsafeGetTensorImpl();
      if (is_unreduced(each.tensor) && places.try_emplace(key, all.size()).second)
        all.push_back({name_in_optimizer(each.group, each.place), each.tensor, "", false});
      if (places.contains(key))
        add_state(all[places.at(key)].state, each.state);  // or another replica's
    }
  }
  // Only beside a larger parameter may a single number be a bound, which can be infinite.
  const auto can_hold = [](const auto& x) { return !x.label.empty() && x.parameter.numel() > 1; };
  const auto found = std::ranges::find_if(all, can_hold);
  replicas::HeldParameter& holder = found == all.end() ? all.front() : *found;
  for (KnownOptimizer& optimizer : optimizers_) add_state(holder.state, optimizer.handles.common());
  std::vector<at::Tensor> outside;
  for (std::size_t i = of_module; i < all.size(); ++i) outside.push_back(all[i].parameter);
  const std::vector<at::Tensor> replicated = unstepped(reducer_.replicated());
  for (const std::size_t index :
       replicas::find_master_weights(outside, replicated, are_alike(outside))) {
    replicas::HeldParameter& master = all[of_module + index];
    master.name = concat(index, " of the master weights");
    master.label = label_;
    master.is_trained = master.is_master = true;
    const auto origin = origins_.find(master.parameter.unsafeGetTensorImpl());
    if (origin != origins_.end()) master.origin = origin->second;
  }
  if (loss_scale_.defined()) all.push_back({"the loss scale", loss_scale_, label_});
  return all;
}

replicas::SavedModel LoopModel::saved() {
  replicas::SavedModel model = replicas::saved_model(held(), buffers_);
  for (const auto& [index, copy] : copies_ | std::views::enumerate) {
    for (const auto& [name, tensor] : copy) {
      model.tensors.push_back({.name = name + " of a copy of the model",
                               .tensor = tensor,
                               .is_parameter = true,
                               .model = static_cast<std::uintptr_t>(index),
                               .is_of_copy = true});
    }
  }
  return model;
}

std::vector<bool> LoopModel::are_alike(const std::vector<at::Tensor>& stepped) const {
  const auto is_alike = [&](const at::Tensor& x) {
    return alike_.contains(x.unsafeGetTensorImpl());
  };
  return std::ranges::to<std::vector>(stepped | std::views::transform(is_alike));
}

void LoopModel::note_alike(const ::torch::optim::Optimizer& optimizer) {
  std::vector<at::Tensor> outside;
  for (const auto& group : optimizer.param_groups()) {
    std::ranges::copy_if(group.params(), std::back_inserter(outside),
                         [this](const at::Tensor& each) { return is_unreduced(each); });
  }
  if (outside.empty() || is_capturing(outside.front().device())) return;
  for (const std::size_t index :
       replicas::find_alike(outside, unstepped(reducer_.replicated(), &optimizer)))
    alike_.insert(outside[index].unsafeGetTensorImpl());
}

void LoopModel::note_origins(const OptimizerHandles& optimizer) {
  std::vector<const void*> keys;
  std::vector<at::Tensor> values;
  for (const OptimizerHandles::Parameter& each : optimizer.parameters()) {
    const at::Tensor& tensor = each.tensor;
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

std::optional<std::string> LoopModel::obstacle() const {
  for (const KnownOptimizer& each : optimizers_) {
    if (each.handles.obstacle() && !is_idle(each)) return each.handles.obstacle();
  }
  return std::nullopt;
}

std::map<std::string, at::Tensor> LoopModel::common_state() {
  std::map<std::string, at::Tensor> all;
  for (KnownOptimizer& optimizer : optimizers_) add_state(all, optimizer.handles.common());
  std::erase_if(all, [](const auto& each) { return !replicas::has_plain_values(each.second); });
  return all;
}

bool LoopModel::has_any(bool (OptimizerHandles::*property)() const) const {
  return std::ranges::any_of(optimizers_, property, &KnownOptimizer::handles);
}

void LoopModel::note_repair() {
  for (KnownOptimizer& optimizer : optimizers_) optimizer.handles.note_repair();
}

LoopModel::KnownOptimizer* LoopModel::find(const ::torch::optim::Optimizer& optimizer) {
  const auto known = std::ranges::find_if(
      optimizers_, [&](const KnownOptimizer& each) { return each.handles.is_of(optimizer); });
  return known == optimizers_.end() ? nullptr : &*known;
}

/// An optimizer that holds none of its tensors any more has been destroyed. One that has never had
/// any gives way to a new one of the same parameters.
LoopModel::KnownOptimizer& LoopModel::add(OptimizerHandles handles) {
  bool is_successor = false;
  std::erase_if(optimizers_, [&](const KnownOptimizer& each) {
    const OptimizerHandles& old = each.handles;
    if (old.has_live_tensor() || ((old.obstacle() || old.has_copies()) && !is_idle(each)))
      return false;
    const auto is_same = [](const auto& a, const auto& b) { return a.tensor.is_same(b.tensor); };
    const bool is_alike = std::ranges::equal(old.parameters(), handles.parameters(), is_same);
    is_successor |= is_alike;
    return is_alike || old.has_stale_tensor();
  });
  if (!is_successor) note_origins(handles);
  return optimizers_.emplace_back(KnownOptimizer{std::move(handles)});
}

void LoopModel::before_update(::torch::optim::Optimizer& optimizer) {
  KnownOptimizer* const known = find(optimizer);
  known != nullptr ? known->handles.write_back(optimizer) : note_alike(optimizer);
}

bool LoopModel::after_update(::torch::optim::Optimizer& optimizer, bool is_needed,
                             bool has_stepped) {
  KnownOptimizer* const known = find(optimizer);
  OptimizerHandles fresh(optimizer);
  (known != nullptr ? known->handles : fresh).update(optimizer, is_needed, has_stepped);
  KnownOptimizer& place = known != nullptr ? *known : add(std::move(fresh));
  place.last_call = ++calls_;
  return std::all_of(&place + 1, &optimizers_.back() + 1,
                     [this](const KnownOptimizer& later) { return is_idle(later); });
}

bool LoopModel::is_idle(const KnownOptimizer& optimizer) const {
  constexpr std::int64_t kMostIdleCalls = 64;
  return calls_ - optimizer.last_call > kMostIdleCalls + std::ssize(optimizers_);
}

NamedTensors LoopModel::unreduced(const ::torch::optim::Optimizer& optimizer) const {
  NamedTensors named;
  std::vector<at::Tensor> outside;
  for (std::size_t group = 0; group < optimizer.param_groups().size(); ++group) {
    const std::vector<at::Tensor>& tensors = optimizer.param_groups()[group].params();
    for (std::size_t place = 0; place < tensors.size(); ++place) {
      if (!is_unreduced(tensors[place]) || !tensors[place].grad().defined()) continue;
      named.emplace_back(name_in_optimizer(group, place), tensors[place]);
      outside.push_back(tensors[place]);
    }
  }
  if (outside.empty()) return {};
  const std::vector<at::Tensor> reduced = unstepped(reducer_.managed(), &optimizer);
  for (const std::size_t index : replicas::find_copies(outside, reduced))
    named[index].first.clear();
  std::erase_if(named, [](const auto& each) { return each.first.empty(); });
  return named;
}

}  // namespace byzccl::torch
