// SPDX-License-Identifier: MIT
// A c10d backend that wraps one backend for each type of device, and forwards every call to it.
// tests/python/backend/test_backend_virtuals.py checks that no virtual of torch's header is
// missing.

#pragma once

#include <algorithm>
#include <byzccl/error.hpp>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Work.hpp>
#include <unordered_map>
#include <utility>
#include <vector>

#include "torch_ext/csrc/common/torch_version.hpp"

namespace byzccl::torch {

/// The CPU's backend comes first. One backend may serve several types of devices.
using InnerBackends = std::map<at::DeviceType, c10::intrusive_ptr<c10d::Backend>>;

/// Calls `call` once for each backend.
template <class Call>
void for_each_backend(const InnerBackends& inner, const Call& call) {
  for (auto entry = inner.begin(); entry != inner.end(); ++entry) {
    const bool seen = std::any_of(
        inner.begin(), entry, [&](const auto& earlier) { return earlier.second == entry->second; });
    if (!seen) call(*entry->second);
  }
}

using WorkPtr = c10::intrusive_ptr<c10d::Work>;

/// Returns a Work that completes when all of `works` have. Null stands for a call that is already
/// complete. The future of a joined Work holds no tensors.
WorkPtr join(std::vector<WorkPtr> works);

class ForwardingBackend : public c10d::Backend {
 public:
  using Tensors = std::vector<at::Tensor>;
  using TensorLists = std::vector<Tensors>;
  using Sizes = std::vector<std::int64_t>;

  ForwardingBackend(int rank, int size, InnerBackends inner)
      : Backend(rank, size), inner_(std::move(inner)) {
    BYZCCL_CHECK(!inner_.empty(), "a backend that forwards needs one to forward to");
  }

  WorkPtr broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) override {
    return on(tensors, [&](auto& inner) { return inner.broadcast(tensors, options); });
  }
  WorkPtr allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override {
    return on(tensors, [&](auto& inner) { return inner.allreduce(tensors, options); });
  }
  WorkPtr allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) override {
    return on(tensors, [&](auto& inner) { return inner.allreduce_sparse(tensors, options); });
  }
  WorkPtr allreduce_coalesced(Tensors& tensors,
                              const c10d::AllreduceCoalescedOptions& options) override {
    return on(tensors, [&](auto& inner) { return inner.allreduce_coalesced(tensors, options); });
  }
  WorkPtr reduce(Tensors& tensors, const c10d::ReduceOptions& options) override {
    return on(tensors, [&](auto& inner) { return inner.reduce(tensors, options); });
  }
  WorkPtr allgather(TensorLists& out, Tensors& in, const c10d::AllgatherOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner.allgather(out, in, options); });
  }
  WorkPtr _allgather_base(at::Tensor& out, at::Tensor& in,
                          const c10d::AllgatherOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner._allgather_base(out, in, options); });
  }
  WorkPtr allgather_coalesced(TensorLists& out, Tensors& in,
                              const c10d::AllgatherOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner.allgather_coalesced(out, in, options); });
  }
  WorkPtr allgather_into_tensor_coalesced(Tensors& out, Tensors& in,
                                          const c10d::AllgatherOptions& options) override {
    return on(in, out,
              [&](auto& i) { return i.allgather_into_tensor_coalesced(out, in, options); });
  }
  WorkPtr gather(TensorLists& out, Tensors& in, const c10d::GatherOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner.gather(out, in, options); });
  }
  WorkPtr scatter(Tensors& out, TensorLists& in, const c10d::ScatterOptions& options) override {
    return on(out, in, [&](auto& inner) { return inner.scatter(out, in, options); });
  }
  WorkPtr reduce_scatter(Tensors& out, TensorLists& in,
                         const c10d::ReduceScatterOptions& options) override {
    return on(out, in, [&](auto& inner) { return inner.reduce_scatter(out, in, options); });
  }
  WorkPtr _reduce_scatter_base(at::Tensor& out, at::Tensor& in,
                               const c10d::ReduceScatterOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner._reduce_scatter_base(out, in, options); });
  }
  WorkPtr reduce_scatter_tensor_coalesced(Tensors& out, Tensors& in,
                                          const c10d::ReduceScatterOptions& options) override {
    return on(in, out,
              [&](auto& i) { return i.reduce_scatter_tensor_coalesced(out, in, options); });
  }
  WorkPtr alltoall_base(at::Tensor& out, at::Tensor& in, Sizes& out_sizes, Sizes& in_sizes,
                        const c10d::AllToAllOptions& options) override {
    return on(in, out, [&](auto& inner) {
      return inner.alltoall_base(out, in, out_sizes, in_sizes, options);
    });
  }
  WorkPtr alltoall(Tensors& out, Tensors& in, const c10d::AllToAllOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner.alltoall(out, in, options); });
  }
  WorkPtr send(Tensors& tensors, int to, int tag) override {
    return between_two(tensors, [&](auto& inner) { return inner.send(tensors, to, tag); });
  }
  WorkPtr recv(Tensors& tensors, int from, int tag) override {
    return between_two(tensors, [&](auto& inner) { return inner.recv(tensors, from, tag); });
  }
  WorkPtr recvAnysource(Tensors& tensors, int tag) override {
    return between_two(tensors, [&](auto& inner) { return inner.recvAnysource(tensors, tag); });
  }
  /// If the caller specifies devices, the accelerator's backend runs the barrier.
  WorkPtr barrier(const c10d::BarrierOptions& options) override {
    return (options.device_ids.empty() ? first() : main()).barrier(options);
  }
  void monitoredBarrier(const c10d::BarrierOptions& options, bool wait_all_ranks) override {
    first().monitoredBarrier(options, wait_all_ranks);
  }
#if BYZCCL_TORCH_SINCE(14)
  WorkPtr all_gather_single(at::Tensor& out, at::Tensor& in,
                            const c10d::AllgatherOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner.all_gather_single(out, in, options); });
  }
  WorkPtr all_gather_single_coalesced(Tensors& out, Tensors& in,
                                      const c10d::AllgatherOptions& options) override {
    return on(in, out,
              [&](auto& inner) { return inner.all_gather_single_coalesced(out, in, options); });
  }
  WorkPtr gather_single(at::Tensor& out, at::Tensor& in,
                        const c10d::GatherOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner.gather_single(out, in, options); });
  }
  WorkPtr gather_into_tensor(at::Tensor& out, at::Tensor& in,
                             const c10d::GatherOptions& options) override {
    return on(in, out, [&](auto& inner) { return inner.gather_into_tensor(out, in, options); });
  }
  WorkPtr reduce_scatter_single(at::Tensor& out, at::Tensor& in,
                                const c10d::ReduceScatterOptions& options) override {
    return _reduce_scatter_base(out, in, options);
  }
  WorkPtr reduce_scatter_single_coalesced(Tensors& out, Tensors& in,
                                          const c10d::ReduceScatterOptions& options) override {
    return reduce_scatter_tensor_coalesced(out, in, options);
  }
  WorkPtr all_to_all_single(at::Tensor& out, at::Tensor& in, Sizes& out_sizes, Sizes& in_sizes,
                            const c10d::AllToAllOptions& options) override {
    return alltoall_base(out, in, out_sizes, in_sizes, options);
  }
#endif

  // In a coalescing region, calls on devices other than the main one start immediately. The
  // region's Work waits for them too.
  bool supportsCoalescing() const override { return main().supportsCoalescing(); }
  void startCoalescing() override {
    main().startCoalescing();
    region_.emplace();
  }
  WorkPtr endCoalescing() override {
    std::vector<WorkPtr> works;
    if (region_) works.swap(*region_);
    region_.reset();
    works.push_back(main().endCoalescing());
    return join(std::move(works));
  }

  /// False, although split() works: otherwise torch creates groups by splitting, and for that it
  /// needs members that only its own backends have.
  bool supportsSplitting() const override { return false; }
  bool supportsTimeEstimation() const override { return main().supportsTimeEstimation(); }
  bool supportsShrinking() const override {
    return inner_.size() == 1 && main().supportsShrinking();
  }
  const std::string getBackendName() const override { return "byzccl"; }

  void setTimeout(std::chrono::milliseconds timeout) override {
    each([&](auto& inner) { inner.setTimeout(timeout); });
  }
  void setSequenceNumberForGroup() override {
    each([](auto& inner) { inner.setSequenceNumberForGroup(); });
  }
  std::uint64_t getSequenceNumberForGroup() override { return main().getSequenceNumberForGroup(); }
  void registerOnCompletionHook(
      std::function<void(std::shared_ptr<c10d::WorkInfo>)>&& hook) override {
    main().registerOnCompletionHook(std::move(hook));
    onCompletionHook_ = [](const auto&) {};  // the non-virtual hasHooks() checks this member
  }
  void waitForPendingWorks() override { main().waitForPendingWorks(); }
  void enableCollectivesTiming() override { main().enableCollectivesTiming(); }
  void setGroupUid(const std::string& uid) override {
    Backend::setGroupUid(uid);
    each([&](auto& inner) { inner.setGroupUid(uid); });
#if !BYZCCL_TORCH_SINCE(14)
    // torch has already set the device through a non-virtual call.
    each([&](auto& inner) { inner.setBoundDeviceId(getBoundDeviceId()); });
#endif
  }
  void eagerConnectSingleDevice(at::Device device) override {
    of(device.type()).eagerConnectSingleDevice(device);
  }
  c10d::ErrorType getError() override { return main().getError(); }
  std::shared_ptr<c10::Allocator> getMemAllocator() override { return main().getMemAllocator(); }
  at::Tensor allocateTensor(long size, at::TensorOptions options) override {
    return of(options.device().type()).allocateTensor(size, options);
  }
  bool supportsTensorAlloc(c10::DeviceIndex device) override {
    return main().supportsTensorAlloc(device);
  }
  void abort() override {
    each([](auto& inner) { inner.abort(); });
  }
  void shutdown() override {
    each([](auto& inner) { inner.shutdown(); });
  }
#if BYZCCL_TORCH_SINCE(12)
  void suspend() override { main().suspend(); }
  void resume() override { main().resume(); }
  std::unordered_map<std::string, std::uint64_t> getMemoryStats() override {
    return main().getMemoryStats();
  }
#endif
#if BYZCCL_TORCH_SINCE(14)
  std::optional<at::Device> getBoundDeviceId() const override { return main().getBoundDeviceId(); }
  void setBoundDeviceId(std::optional<at::Device> device) override {
    each([&](auto& inner) { inner.setBoundDeviceId(device); });
  }
  void addEphemeralTimeout(const std::chrono::milliseconds& timeout) override {
    each([&](auto& inner) { inner.addEphemeralTimeout(timeout); });
  }
  // The ranks are fixed once they have connected to each other.
  bool supportsReconfigure() const override { return false; }
  c10d::ReconfigureHandle get_reconfigure_handle() const override { refuse_to_reconfigure(); }
  WorkPtr reconfigure(const c10d::ReconfigureOptions& /*options*/) override {
    refuse_to_reconfigure();
  }
  bool supportsWindow() const override { return main().supportsWindow(); }
  c10::intrusive_ptr<c10d::Window> new_window(const std::optional<at::Tensor>& tensor) override {
    return (tensor ? of(tensor->device().type()) : main()).new_window(tensor);
  }
  void registerAbortHook(std::int64_t id, c10d::AbortHook hook) override {
    main().registerAbortHook(id, std::move(hook));
  }
  void unregisterAbortHook(std::int64_t id) override { main().unregisterAbortHook(id); }
#endif
#if BYZCCL_TORCH_SINCE(15)
  bool isInitialized() override { return main().isInitialized(); }
  void startTimeEstimate() override { main().startTimeEstimate(); }
  float endTimeEstimate() override { return main().endTimeEstimate(); }
  bool supportsAbortHooks() const override { return main().supportsAbortHooks(); }
#endif
#if BYZCCL_TORCH_HAS_COMPLETION_HOOKS
  bool supportsCompletionHooks() const override { return main().supportsCompletionHooks(); }
  void registerCompletionHook(std::int64_t id, c10d::CompletionHook hook) override {
    main().registerCompletionHook(id, std::move(hook));
  }
  void unregisterCompletionHook(std::int64_t id) override { main().unregisterCompletionHook(id); }
#endif
#if BYZCCL_TORCH_SINCE(16)
  bool collectivesTimingEnabled() const override { return main().collectivesTimingEnabled(); }
#endif

 protected:
  /// Returns the backend for this type of device.
  /// @throws InvalidArgument if there is none
  c10d::Backend& of(at::DeviceType type) const {
    const auto found = inner_.find(type);
    BYZCCL_CHECK(found != inner_.end(), "this group has no backend for tensors on ",
                 c10::DeviceTypeName(type, true),
                 ": byzccl.Options(rule, inner=\"cpu:gloo,cuda:nccl\") names one for each device");
    return *found->second;
  }
  c10d::Backend& first() const { return *inner_.begin()->second; }
  /// The accelerator's backend if there is one. It gets the calls that have no tensor.
  c10d::Backend& main() const { return *inner_.rbegin()->second; }
  const InnerBackends& inner() const { return inner_; }
  template <class Call>
  void each(const Call& call) const {
    for_each_backend(inner_, call);
  }

  /// Returns `work`. If a region of coalesced calls is open, the region's Work will wait for it.
  WorkPtr begun(WorkPtr work) {
    if (region_) region_->push_back(work);
    return work;
  }
  bool is_coalescing() const { return region_.has_value(); }
  /// Called before a call that reads or writes `tensors` is forwarded.
  virtual void before_forwarding(const Tensors& tensors, bool is_collective) = 0;
  void drop_inner() { inner_.clear(); }

 private:
  static at::DeviceType type_of(const at::Tensor& tensor) { return tensor.device().type(); }
  at::DeviceType type_of(const Tensors& tensors) const {
    return tensors.empty() ? inner_.rbegin()->first : tensors.front().device().type();
  }

  static void append(Tensors& all, const at::Tensor& tensor) { all.push_back(tensor); }
  template <class Item>
  static void append(Tensors& all, const std::vector<Item>& items) {
    for (const Item& item : items) append(all, item);
  }

  template <class Call>
  WorkPtr on(const Tensors& where, const Call& call) {
    return on(where, Tensors(), call);
  }
  template <class Call>
  WorkPtr between_two(const Tensors& where, const Call& call) {
    return on(where, Tensors(), call, /*is_collective=*/false);
  }
  /// Forwards a call to the backend for the device of `where`. `others` are its other tensors.
  template <class Where, class Others, class Call>
  WorkPtr on(const Where& where, const Others& others, const Call& call,
             bool is_collective = true) {
    c10d::Backend& inner = of(type_of(where));
    Tensors all;
    append(all, where);
    append(all, others);
    before_forwarding(all, is_collective);
    WorkPtr work = call(inner);
    return &inner == &main() ? work : begun(std::move(work));
  }

  [[noreturn]] static void refuse_to_reconfigure() {
    throw InvalidArgument("the ranks of a byzccl group are fixed: make a new group");
  }

  InnerBackends inner_;
  std::optional<std::vector<WorkPtr>> region_;  ///< set while a region of coalesced calls is open
};

}  // namespace byzccl::torch
