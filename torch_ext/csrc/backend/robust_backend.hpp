// SPDX-License-Identifier: MIT
// The c10d backend "byzccl", which wraps other backends and makes their sums robust.

#pragma once

#include <byzccl/rule.hpp>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <unordered_map>
#include <vector>

#include "torch_ext/csrc/backend/forwarding_backend.hpp"
#include "torch_ext/csrc/backend/reduction.hpp"
#include "torch_ext/csrc/backend/reduction_queue.hpp"

namespace byzccl::torch {

struct BackendOptions : c10d::Backend::Options {
  BackendOptions() : Options("byzccl") {}
#if BYZCCL_TORCH_SINCE(14)
  c10::intrusive_ptr<Options> clone() const override {
    return c10::make_intrusive<BackendOptions>(*this);
  }
#endif

  std::optional<Rule> rule;              ///< without one, every call is forwarded
  std::int64_t min_numel = 0;            ///< sums of fewer elements are forwarded
  std::vector<std::string> collectives;  ///< those with robust sums; others are forwarded
  /// For Host::review: whether the sums that it does not recognize are gradients, if that is known.
  std::optional<bool> assume_gradients;
  /// For Host::review: whether this is the default group, or derived from it.
  bool is_default_group = false;
  /// Options for the robust sums. The group's timeout and Host::warn override those set here.
  CommunicatorOptions communicator;
};

/// A floating-point sum requested from a group that has a rule.
struct SumCall {
  /// Why it should be plain: "collectives", "min_numel" or "sparse". It may be empty.
  std::string_view reason;
  std::optional<bool> assume_gradients;
  bool is_default_group;
};

/// What a backend needs from the host program: callbacks into its language, and its global rank.
struct Host {
  /// As CommunicatorOptions::on_warning.
  std::function<void(const Warning&)> warn = {};
  /// Called before threads are joined. Releases a lock that they may need to end, such as Python's
  /// GIL; destroying the result takes the lock again.
  std::function<std::shared_ptr<void>()> release_lock = {};
  /// This process's rank in the default group, by which `kRanksOfNode` finds its node.
  int global_rank = -1;
  /// Called on the thread that asks for a sum. If it returns false, the sum is forwarded. Of the
  /// reasons, it can overrule only "min_numel". It must return, or throw, the same on all ranks.
  std::function<bool(const SumCall&)> review = {};
};

/// Computes sums of floating-point tensors with a rule, and forwards every other call. SUM gives n
/// times the aggregate, AVG the aggregate, and PREMUL_SUM n times the aggregate of the multiplied
/// tensors. The rule selects separately in each call.
///
/// Robust sums use their own connections, which the first sum opens. A barrier waits for all
/// pending sums, and any other forwarded call waits for those that use the same storage. A
/// forwarded collective on a CUDA device also waits until all earlier sums have been enqueued.
class RobustBackend final : public ForwardingBackend {
 public:
  /// @param store  shared by the backends of all ranks, and used by nobody else
  RobustBackend(c10::intrusive_ptr<c10d::Store> store, int rank, int size, InnerBackends inner,
                c10::intrusive_ptr<BackendOptions> options, Host host);
  ~RobustBackend() override;

  WorkPtr allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override;
  WorkPtr allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) override;
  WorkPtr allreduce_coalesced(Tensors& tensors,
                              const c10d::AllreduceCoalescedOptions& options) override;
  WorkPtr reduce(Tensors& tensors, const c10d::ReduceOptions& options) override;
  WorkPtr reduce_scatter(Tensors& out, TensorLists& in,
                         const c10d::ReduceScatterOptions& options) override;
  WorkPtr _reduce_scatter_base(at::Tensor& out, at::Tensor& in,
                               const c10d::ReduceScatterOptions& options) override;
  WorkPtr reduce_scatter_tensor_coalesced(Tensors& out, Tensors& in,
                                          const c10d::ReduceScatterOptions& options) override;

  WorkPtr barrier(const c10d::BarrierOptions& options) override;
  void monitoredBarrier(const c10d::BarrierOptions& options, bool wait_all_ranks) override;
  void waitForPendingWorks() override;
  /// Returns the backend to which calls are forwarded, or null while a robust sum is pending.
  c10d::Backend* idle_inner(at::DeviceType type) {
    return pending_sums().empty() ? &of(type) : nullptr;
  }

  /// Returns a copy, because torch modifies the result before a split.
  c10::intrusive_ptr<Options> getBackendOptions() override {
    const std::lock_guard lock(mutex_);
    return c10::make_intrusive<BackendOptions>(*options_);
  }
  c10::intrusive_ptr<c10d::Backend> split(const c10::intrusive_ptr<c10d::Store>& store,
                                          const std::vector<int>& ranks,
                                          const c10::intrusive_ptr<Options>& options) override;
  c10::intrusive_ptr<c10d::Backend> merge(const c10::intrusive_ptr<c10d::Store>& store,
                                          const c10::intrusive_ptr<Options>& options,
                                          const int& rank, const int& size) override;
  c10::intrusive_ptr<c10d::Backend> shrink(const std::vector<std::int64_t>& excluded, int flags,
                                           const c10::intrusive_ptr<Options>& options) override;

  void setTimeout(std::chrono::milliseconds timeout) override;
  std::uint64_t getSequenceNumberForGroup() override;
  void abort() override;
  void shutdown() override;
  bool supportsTimeEstimation() const override {
    return !options_->rule && ForwardingBackend::supportsTimeEstimation();
  }
#if BYZCCL_TORCH_HAS_COMPLETION_HOOKS
  /// False if there are robust sums, because they call no hooks. torch then polls the Works.
  bool supportsCompletionHooks() const override {
    return !options_->rule && ForwardingBackend::supportsCompletionHooks();
  }
#endif
#if BYZCCL_TORCH_SINCE(16)
  /// False if there are robust sums, because their Works do not record a duration.
  bool collectivesTimingEnabled() const override {
    return !options_->rule && ForwardingBackend::collectivesTimingEnabled();
  }
#endif

 private:
  /// Returns the robust sum for this call, or nullopt if the call must be forwarded.
  std::optional<Sum> sum_for(std::string_view collective, const Tensors& tensors,
                             const c10d::ReduceOp& operation) const;
  /// @param timeout  the call's timeout; c10d::kUnsetTimeout selects the group's
  WorkPtr submit(Reduction reduction, c10d::OpType type, const char* title, const Tensors& inputs,
                 const Tensors& results, std::chrono::milliseconds timeout);
  std::vector<c10::intrusive_ptr<ReductionWork>> pending_sums();
  void wait_until_sums_are_enqueued();
  void before_forwarding(const Tensors& tensors, bool is_collective) override;
  void end_queues();
  std::shared_ptr<void> release_lock() const {
    return host_.release_lock ? host_.release_lock() : nullptr;
  }
  /// Wraps `inner` in a backend like this one. Returns null if `inner` is empty, which means that
  /// this rank is not in the new group.
  c10::intrusive_ptr<c10d::Backend> around(InnerBackends inner,
                                           c10::intrusive_ptr<c10d::Store> store,
                                           const c10::intrusive_ptr<Options>& given) const;

  const c10::intrusive_ptr<c10d::Store> store_;
  const c10::intrusive_ptr<BackendOptions> options_;
  const Host host_;

  std::mutex mutex_;  // guards the next three, and the timeout in `options_`
  std::unordered_map<at::Device, std::shared_ptr<ReductionQueue>> queues_;
  std::uint64_t sums_ = 0;
  bool is_over_ = false;

  // The last split.
  c10::intrusive_ptr<c10d::Store> split_store_;
  c10::weak_intrusive_ptr<c10d::Backend> split_;
  int shrinks_ = 0;
};

}  // namespace byzccl::torch
