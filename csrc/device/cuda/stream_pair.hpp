// SPDX-License-Identifier: MIT
// The two streams of a communicator: one for computation and one for messages.

#pragma once

#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <utility>

#include "csrc/device/cuda/host_words.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/cuda/peer_kernels.hpp"
#include "csrc/device/cuda/peer_vectors.hpp"
#include "csrc/device/cuda/receive_buffers.hpp"
#include "csrc/device/cuda/scratch_cache.hpp"

namespace byzccl {
class Device;
class FusedReducer;
class JobRanks;
class PlannedDevice;
}  // namespace byzccl

namespace byzccl::cuda {

/// The streams belong to the device that is current at construction. `comm` waits for `compute`
/// only at comm_after_compute(); `compute` waits for the messages whose data it is about to read.
class StreamPair : public std::enable_shared_from_this<StreamPair> {
 public:
  StreamPair() : device_(current_device()) { open_pool(); }
  ~StreamPair() {
    if (is_idle()) give_back_host_words(words_, kWords);  // else a kernel may still use them
  }
  StreamPair(const StreamPair&) = delete;
  StreamPair& operator=(const StreamPair&) = delete;

  int device() const { return device_; }
  cudaStream_t compute() const { return compute_.get(); }
  cudaStream_t comm() const { return comm_.get(); }
  /// A third stream, which waits for neither of the others and is never captured. Thread-safe.
  cudaStream_t side() {
    std::call_once(has_side_, [&] {
      const DeviceScope scope(device_);
      side_.emplace(Stream::Priority::kLast);
    });
    return side_->get();
  }

  /// Whether a CUDA graph has captured work of these streams. Both are thread-safe.
  bool was_captured() const { return captured_; }
  void mark_captured() { captured_ = true; }

  /// Sets a callback for the host's waits while the ranks connect, or null. It throws if another
  /// rank has failed.
  void interrupt_by(std::function<void()> check) { interrupt_ = std::move(check); }
  void poll_interrupt() const {
    if (interrupt_) interrupt_();
  }

  /// Allocates memory in the order of `compute`. The memory keeps the streams alive.
  std::shared_ptr<void> allocate(std::size_t bytes) {
    return keep(cuda::allocate(bytes, compute()));
  }

  /// Allocates memory that `comm` may write at once. When released, it is freed after the work that
  /// is enqueued on `compute` by then.
  std::shared_ptr<void> allocate_receive_buffer(std::size_t bytes) {
    if (ScratchCache::in_use_for(compute()) != nullptr) {
      std::shared_ptr<void> cached = allocate(bytes);
      comm_after_compute();
      return cached;
    }
    std::shared_ptr<void> memory = receive_buffers_.take(bytes);
    void* const at = memory.get();
    return {at, [self = shared_from_this(), kept = std::move(memory)](void*) mutable {
              self->receive_buffers_.retire(std::move(kept), self->device_);
            }};
  }

  /// As ReceiveBuffers::free_unused().
  bool free_unused_buffers() noexcept { return receive_buffers_.free_unused(); }

  /// Tells kernels that messages may end without having been delivered. Thread-safe.
  void mark_aborted() noexcept { std::atomic_ref(words_[kAborted]).store(1); }
  /// A word that kernels can read. It is not 0 after mark_aborted().
  const unsigned* aborted_word() const { return words_ + kAborted; }
  /// Kernels set this word if they find that another rank's abort has left messages incomplete,
  /// or that a result fails its test. Its value is a kernels::CompletionSum::cause.
  unsigned* incomplete_word() const { return words_ + kIncomplete; }
  /// Reads that word. Thread-safe.
  unsigned cause_of_failure() const { return std::atomic_ref(words_[kIncomplete]).load(); }
  /// Kernels count the completion checks in this word.
  unsigned* completion_count() const { return words_ + kCompletions; }

  /// Work enqueued on `comm` from now on comes after all that is on `compute` now.
  void comm_after_compute() {
    const DeviceScope scope(device_);
    passed_.record(compute());
    passed_.hold(comm());
  }

  /// Notes that `comm` gets a sum for which `compute` waits only at the next await_sums().
  void begin_sum() { has_open_sum_ = true; }
  bool has_open_sum() const { return has_open_sum_; }
  void await_sums() {
    if (!std::exchange(has_open_sum_, false)) return;
    const DeviceScope scope(device_);
    passed_.record(comm());
    passed_.hold(compute());
  }

  /// The end of the latest planned call, also if that is a graph's replay on another stream.
  const Event& last_call() const { return last_call_; }

  /// Whether all that was enqueued on `compute`, and all replays, have ended.
  bool is_idle() const noexcept {
    const BesideCaptures beside(device_);
    const bool is_busy = cudaStreamQuery(compute()) == cudaErrorNotReady ||
                         (captured_ && cudaEventQuery(last_call_.get()) == cudaErrorNotReady);
    if (is_busy) cudaGetLastError();  // clear it, or torch's next error check would find it
    return !is_busy;
  }

  /// The kernels on `compute` that wait for other ranks; never null.
  const std::shared_ptr<PeerKernels>& peer_kernels() const { return peer_kernels_; }

  /// The transport's FusedReducer, or null. Set it before other threads call this.
  std::shared_ptr<FusedReducer> fused() const { return fused_.lock(); }
  void set_fused(std::weak_ptr<FusedReducer> fused) { fused_ = std::move(fused); }

  PeerVectors& peer_vectors() { return peer_vectors_; }

 private:
  std::shared_ptr<void> keep(std::shared_ptr<void> memory) {
    struct Kept {
      std::shared_ptr<StreamPair> streams;  // destroyed last
      std::shared_ptr<void> memory;
    };
    auto kept = std::make_shared<Kept>(Kept{shared_from_this(), std::move(memory)});
    return {kept, kept->memory.get()};
  }

  enum Word : std::uint8_t { kAborted, kIncomplete, kCompletions, kWords };

  int device_;
  unsigned* const words_ = take_host_words(kWords);
  // Other ranks wait for this rank's kernels, so they must not queue behind the backward pass.
  PooledStream compute_{Stream::Priority::kSecond};
  PooledStream comm_{Stream::Priority::kFirst};  // else messages queue behind computation
  std::once_flag has_side_;
  std::optional<PooledStream> side_;
  std::atomic<bool> captured_{false};
  bool has_open_sum_ = false;
  Event passed_;
  Event last_call_;
  ReceiveBuffers receive_buffers_{comm(), compute()};
  const std::shared_ptr<PeerKernels> peer_kernels_ = std::make_shared<PeerKernels>();
  std::weak_ptr<FusedReducer> fused_;  // It owns this object.
  PeerVectors peer_vectors_;
  std::function<void()> interrupt_;
};

/// A Device that computes on streams->compute() while messages use streams->comm(). wait_event()
/// makes both streams wait, and messages may be received into allocate_receive_buffer() memory at
/// once. It is declared here so that transports need not include the headers of the rules.
std::shared_ptr<Device> make_device(std::shared_ptr<StreamPair> streams);

/// Implements Device::make_planned() for that Device.
std::shared_ptr<PlannedDevice> make_planned(int rank, int ranks,
                                            std::shared_ptr<StreamPair> streams);

/// Creates a FusedReducer whose kernels run on streams->compute().
/// @param limit  the timeout of one wait for peers
std::shared_ptr<FusedReducer> make_fused(int rank, int ranks, std::chrono::milliseconds limit,
                                         std::shared_ptr<StreamPair> streams);

/// Calls the reducer's set_limit(), and its self_test() or self_test_over_nvlink(), for transports.
bool passes_self_test(
    FusedReducer& reducer, std::chrono::milliseconds limit, bool needs_nvlink,
    const std::function<std::span<const std::byte>(std::span<const std::byte>)>& gather,
    const JobRanks& job_ranks);

/// How long the kernels of the self-test may run: 2 seconds. Change it only while no test runs.
std::chrono::milliseconds& self_test_limit();

}  // namespace byzccl::cuda
