// SPDX-License-Identifier: MIT
// The tensors of a C++ loop as the inspections take them: parameters with their optimizers' state,
// and buffers.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/loop/module_reducer.hpp"
#include "torch_ext/csrc/loop/optimizer_handles.hpp"
#include "torch_ext/csrc/replicas/finite_values.hpp"

namespace byzccl::torch {

class LoopModel {
 public:
  /// The arguments must outlive it.
  /// @param loss_scale  is compared and repaired like a parameter, unless it is undefined
  /// @param part        Ranks with the same one are replicas.
  LoopModel(const NamedTensors& parameters, const NamedTensors& buffers,
            const ModuleReducer& reducer, at::Tensor loss_scale, int part);
  ~LoopModel();
  LoopModel(const LoopModel&) = delete;
  LoopModel& operator=(const LoopModel&) = delete;

  const NamedTensors& parameters() const { return parameters_; }
  const NamedTensors& buffers() const { return buffers_; }
  /// It includes the parameters of the optimizers that belong to no replica. Of those, only master
  /// weights are compared.
  replicas::HeldParameters held();
  replicas::SavedModel saved();
  void add_copy(NamedTensors parameters) { copies_.push_back(std::move(parameters)); }

  /// Gives the optimizer the numbers that a repair has changed.
  void before_update(::torch::optim::Optimizer& optimizer);
  /// Takes the optimizer's present state. Returns whether it is the last of those still in use.
  /// @param is_needed, has_stepped  as in OptimizerHandles::update()
  bool after_update(::torch::optim::Optimizer& optimizer, bool is_needed, bool has_stepped);
  /// Returns the state that belongs to no parameter. held() lists it with some parameter, but any
  /// repair must include it.
  std::map<std::string, at::Tensor> common_state();
  /// Whether OptimizerHandles says that of any optimizer.
  bool has_any(bool (OptimizerHandles::*property)() const) const;
  /// Returns why the state of an optimizer cannot be read, if one in use is like that.
  std::optional<std::string> obstacle() const;
  /// Returns the optimizer's parameters that have a gradient, belong to no replica, and are no
  /// copies of this one's.
  NamedTensors unreduced(const ::torch::optim::Optimizer& optimizer) const;
  bool has_optimizer() const { return !optimizers_.empty(); }
  /// Call it when a checkpoint was loaded, because the optimizers may then have other tensors.
  void forget_optimizers();
  /// Call it after a repair, which may have written to the result of held().
  void note_repair();

 private:
  struct KnownOptimizer {
    OptimizerHandles handles;
    std::int64_t last_call = 0;  ///< as `calls_` then
  };

  bool is_idle(const KnownOptimizer& optimizer) const;
  bool is_unreduced(const at::Tensor& parameter) const;
  /// Returns those of the parameters that neither a known optimizer nor the `further` one holds.
  std::vector<at::Tensor> unstepped(const NamedTensors& parameters,
                                    const ::torch::optim::Optimizer* further = nullptr) const;
  std::vector<bool> are_alike(const std::vector<at::Tensor>& stepped) const;
  void note_alike(const ::torch::optim::Optimizer& optimizer);
  void note_origins(const OptimizerHandles& optimizer);
  KnownOptimizer* find(const ::torch::optim::Optimizer& optimizer);
  KnownOptimizer& add(OptimizerHandles handles);

  const NamedTensors& parameters_;
  const NamedTensors& buffers_;
  const ModuleReducer& reducer_;
  const at::Tensor loss_scale_;
  const std::string label_;                                // as in HeldParameter
  std::unordered_set<const void*> own_;                    // the parameters at construction
  std::vector<KnownOptimizer> optimizers_;                 // in the order of their first steps
  std::int64_t calls_ = 0;                                 // of after_update()
  std::unordered_map<const void*, std::int64_t> origins_;  // as in HeldParameter
  std::unordered_set<const void*> alike_;                  // as from find_alike()
  std::vector<NamedTensors> copies_;
};

}  // namespace byzccl::torch
