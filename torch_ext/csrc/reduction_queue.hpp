// SPDX-License-Identifier: MIT
// Runs the robust reductions of a c10d group on one device.

#pragma once

#include <c10/core/Event.h>
#include <unistd.h>

#include <atomic>
#include <byzccl/clock.hpp>
#include <chrono>
#include <deque>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <vector>

#include "byzccl_torch.hpp"
#include "in_order.hpp"
#include "meeting.hpp"
#include "reduction.hpp"
#include "reduction_work.hpp"

namespace byzccl::torch {

/// Runs reductions one after the other, on a thread of its own. The ranks meet there as well, in
/// the first reduction. So an asynchronous call never blocks its caller.
class ReductionQueue {
 public:
  /// @param store  shared by the queues of all ranks, and used by nobody else
  /// @param global_rank  as in Party
  ReductionQueue(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, int global_rank,
                 CommunicatorOptions options, at::Device device);
  /// Waits until all reductions have ended. If the ranks have not met yet, they have a few seconds
  /// to do so; then the reductions fail, with a warning. In a forked process it does nothing,
  /// because the thread does not exist there.
  ~ReductionQueue();
  ReductionQueue(const ReductionQueue&) = delete;
  ReductionQueue& operator=(const ReductionQueue&) = delete;

  /// Completes `work` when the reduction has ended. On a CUDA device the tensors are read in the
  /// order of torch's current stream.
  /// @param timeout  as in CommunicatorOptions, for this reduction
  /// @throws Error in a forked process, InvalidArgument if a CUDA graph captures the stream
  void push(std::unique_ptr<Reduction> reduction, c10::intrusive_ptr<ReductionWork> work,
            std::chrono::milliseconds timeout);

  /// The Works that are not completed yet. There are none for a callback of one of their futures,
  /// which runs on the queue's thread and so must not wait for them.
  std::vector<c10::intrusive_ptr<ReductionWork>> pending();

  /// Makes all reductions fail, on all ranks: those that were pushed, and all later ones.
  void abort(std::string_view reason) noexcept;

 private:
  struct Task {
    std::unique_ptr<Reduction> reduction;
    c10::intrusive_ptr<ReductionWork> work;
    std::chrono::milliseconds timeout;
    std::optional<c10::Event> ready;  ///< on a CUDA device, when the tensors may be read
  };

  void run(const Task& task);
  void run_and_complete(Task task) noexcept;
  Communicator& communicator(std::chrono::milliseconds timeout);
  void connect();
  void replace_communicator();

  const pid_t maker_ = getpid();
  const at::Device device_;
  std::atomic<Deadline> meeting_ends_ = Deadline::max();

  // Only the thread uses these.
  CommunicatorOptions options_;
  Party party_;
  std::shared_ptr<Transport> transport_;
  std::exception_ptr failure_;  // set if the ranks failed to meet, or have lost one of them

  std::mutex mutex_;  // guards the next four. The communicator itself is used by the thread alone
  std::unique_ptr<Communicator> communicator_;
  std::optional<std::string> aborted_;
  std::deque<c10::intrusive_ptr<ReductionWork>> pending_;
  std::thread::id thread_id_;

  std::unique_ptr<InOrder<Task>> thread_;  // last, so that it ends before the members that it uses
};

}  // namespace byzccl::torch
