// SPDX-License-Identifier: MIT
// Data-parallel training in C++, as DistributedDataParallel and robustify do it in Python.

#pragma once

#include <byzccl_reducer.hpp>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>

namespace byzccl::torch {

struct DataParallelOptions {
  Rule rule = Rule::parse("guarded_mean(f=1)");
  /// How the gradients travel; among others, how long a rank may keep the others waiting.
  CommunicatorOptions communicator = {};
  /// Gradients are sent in buckets of so many bytes, while the backward pass goes on.
  std::int64_t bucket_bytes = std::int64_t{25} << 20;
  /// Whether a step may leave parameters without a gradient.
  bool find_unused_parameters = false;
  /// As in ReducerHookOptions.
  std::function<void(const at::Tensor&)> tamper = nullptr;
  /// If ranks are lost, the others connect anew and repeat the step from the same gradients:
  /// backward() takes longer, and throws nothing. It needs a rule with f, a store that outlives the
  /// lost ranks, and goes without `find_unused_parameters`.
  bool survive = false;
  /// Whether the constructor gives every replica the parameters and buffers of rank 0. Turn it off
  /// after Rendezvous::join(): the replicas are equal then, and rank 0 may lie.
  bool init_sync = true;
  /// These four are as in ReducerHookOptions. Weights and participation change from step to step:
  /// give them to hook().use_vote().
  double weight_cap = kWeightCap;
  double momentum = 0;
  std::optional<at::ScalarType> compress = std::nullopt;
  bool enforce = true;
};

/// One rank's replica of a module whose gradients are reduced by a robust rule.
///
///     RobustDataParallel replica(*model, group, {.rule = Rule::parse("krum(f=1)")});
///     ...
///     replica.backward(loss);  // instead of loss.backward()
///     optimizer.step();
///
/// The constructor gives every replica the parameters and buffers of rank 0. After that each rank
/// keeps its own buffers. All ranks of the group make their replicas and steps in the same order.
class RobustDataParallel {
 public:
  /// `module` is a torch::nn::Module, whose parameters are on one device.
  /// @throws InvalidArgument, TransportError
  template <class Module>
  RobustDataParallel(const Module& module, const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                     DataParallelOptions options = {})
      : RobustDataParallel(named_tensors(module.named_parameters()), module.buffers(), group,
                           std::move(options)) {}
  RobustDataParallel(const NamedTensors& parameters, std::vector<at::Tensor> buffers,
                     const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                     DataParallelOptions options = {});

  /// Computes the gradients of `loss`. When it returns, each is what the ranks agree on. To add up
  /// gradients over several passes first, call loss.backward() for all but the last of them.
  /// @throws TransportError   ranks are lost; with `survive`, only if the others cannot go on with
  ///                          this one
  /// @throws QuorumLostError  with `survive`: too few ranks are left
  /// @throws what else hook().error() has
  void backward(const at::Tensor& loss);

  /// The ranks that the others train on without, ascending. Those keep their numbers.
  std::vector<int> lost() const { return communicator_->lost(); }

  /// Reports, counts, and what else can be asked of the steps.
  ReducerHook& hook() { return *hook_; }
  /// Gradients travel over this communicator. The program may use it, too, between steps.
  Communicator& communicator() { return *communicator_; }

 private:
  const bool find_unused_parameters_;
  const std::shared_ptr<Communicator> communicator_;
  const std::unique_ptr<c10d::Reducer> reducer_;
  const std::shared_ptr<ReducerHook> hook_;
};

}  // namespace byzccl::torch
