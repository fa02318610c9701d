// SPDX-License-Identifier: MIT
// The queue that runs the robust reductions of a c10d group on one device, and the c10d::Work that
// stands for each of them.

#pragma once

#include <ATen/core/ivalue.h>
#include <c10/core/Event.h>
#include <unistd.h>

#include <atomic>
#include <byzccl/clock.hpp>
#include <chrono>
#include <cstdint>
#include <deque>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <torch/csrc/distributed/c10d/Work.hpp>
#include <vector>

#include "torch_ext/csrc/backend/reduction.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/common/in_order.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"

namespace byzccl::torch {

/// The Work of one robust reduction. wait() throws the library's own errors, while the future holds
/// them as converted by for_torch().
///
/// As in torch's NCCL backend, it keeps its CUDA tensors until wait() has ordered the caller's
/// stream after the reduction, so that their memory can then be used again at once.
class ReductionWork final : public c10d::Work {
 public:
  /// @param title    the name shown in torch's profiler
  /// @param results  the value of the future
  /// @param number   the sequence number among the group's reductions
  ReductionWork(int rank, c10d::OpType type, const char* title,
                const std::vector<at::Tensor>& inputs, std::vector<at::Tensor> results,
                std::uint64_t number);
  ~ReductionWork() override;
  ReductionWork(const ReductionWork&) = delete;
  ReductionWork& operator=(const ReductionWork&) = delete;

  /// Completes the Work. Call it once. On a CUDA device the results must be ready in the order of
  /// this thread's current stream.
  void end(const std::exception_ptr& error) noexcept;

  /// Unlike isCompleted(), this is already true while the callbacks of the future run.
  bool has_ended() const { return future_->completed(); }
  /// Whether the reduction reads or writes the storage of `tensor`.
  bool uses(const at::Tensor& tensor) const;

  /// Blocks the host until a CUDA reduction has been enqueued or has failed. It does not order any
  /// stream, does not throw the reduction's error, and returns at once for the CPU.
  void wait_until_enqueued();

  bool wait(std::chrono::milliseconds timeout = kNoTimeout) override;
  void synchronize() override { future_->wait(); }
  std::vector<at::Tensor> result() override { return results_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future_; }
  std::uint64_t getSequencenumber() const override { return number_; }

 private:
  std::vector<const c10::StorageImpl*> storages_;  // only compared, so no input is kept alive
  std::vector<at::Tensor> unawaited_;              // guarded by `mutex_`
  std::optional<c10::Stream> stream_;              // the one that end() has found
  const std::vector<at::Tensor> results_;
  const std::uint64_t number_;
  const c10::intrusive_ptr<c10::ivalue::Future> future_;
};

/// Runs reductions in order on its own thread. The rendezvous also runs there, during the first
/// reduction, so an asynchronous call never blocks its caller. With the option `planned` on a CUDA
/// device, later reductions are launched by the calling thread.
class ReductionQueue {
 public:
  /// @param store  shared by the queues of all ranks, and used by nobody else
  /// @param global_rank  as in MeetingOptions
  ReductionQueue(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, int global_rank,
                 CommunicatorOptions options, at::Device device);
  /// Waits until all reductions have ended. An unfinished rendezvous gets a few more seconds; then
  /// the reductions fail with a warning. In a forked process the destructor does nothing, because
  /// the thread does not exist there.
  ~ReductionQueue();
  ReductionQueue(const ReductionQueue&) = delete;
  ReductionQueue& operator=(const ReductionQueue&) = delete;

  /// Completes `work` when the reduction has ended. On a CUDA device the tensors are read in the
  /// order of torch's current stream.
  /// @param timeout  as in CommunicatorOptions, for this reduction
  /// @param is_in_nccl_group  whether NCCL would postpone the calls of this thread
  /// @throws Error in a forked process, InvalidArgument if a CUDA graph cannot capture the call
  void push(Reduction reduction, c10::intrusive_ptr<ReductionWork> work,
            std::chrono::milliseconds timeout, bool is_in_nccl_group);

  /// Returns the Works that have not completed. In a callback of one of their futures the result is
  /// empty, because the callback runs on the queue's thread and must not wait for them.
  std::vector<c10::intrusive_ptr<ReductionWork>> pending();

  /// Makes all reductions fail, on all ranks: those that were pushed, and all later ones.
  void abort(std::string_view reason) noexcept;

 private:
  struct Task {
    Reduction reduction;
    c10::intrusive_ptr<ReductionWork> work;
    std::chrono::milliseconds timeout;
    std::optional<c10::Event> ready;  ///< on a CUDA device: marks when the inputs are ready
  };

  void run(const Task& task);
  bool runs_here();
  void run_queued(Task task) noexcept;
  void run_and_complete(const Task& task) noexcept;
  Communicator& communicator(std::chrono::milliseconds timeout);
  void connect();
  void replace_communicator();

  const pid_t maker_ = getpid();
  const at::Device device_;
  const std::optional<c10::Stream> stream_;  // All reductions on a CUDA device use it.
  std::mutex pushing_;                       // serializes push(); lock it before `mutex_`
  std::atomic<Deadline> rendezvous_ends_ = Deadline::max();

  // Only the thread that runs a reduction uses these.
  bool uses_plans_ = false;  // It is false until there is a communicator.
  bool has_warned_ = false;
  CommunicatorOptions options_;
  MeetingOptions meeting_options_;
  std::shared_ptr<Transport> transport_;
  std::exception_ptr failure_;  // set if the rendezvous failed or a rank was lost

  std::mutex mutex_;  // guards the next five
  std::unique_ptr<Communicator> communicator_;
  bool launches_from_caller_ = false;  // It is false until there is a communicator.
  std::optional<std::string> aborted_;
  std::deque<c10::intrusive_ptr<ReductionWork>> pending_;
  std::thread::id thread_id_;

  std::unique_ptr<InOrder<Task>> thread_;  // last, so that it ends before the members that it uses
};

}  // namespace byzccl::torch
