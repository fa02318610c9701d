// SPDX-License-Identifier: MIT
// Runs the robust reductions of a c10d group on one device.

#pragma once

#include <c10/core/Event.h>
#include <unistd.h>

#include <atomic>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>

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
  /// Waits until all reductions have ended. If the ranks have not met yet, they fail at once. In a
  /// forked process it does nothing, because the thread does not exist there.
  ~ReductionQueue();
  ReductionQueue(const ReductionQueue&) = delete;
  ReductionQueue& operator=(const ReductionQueue&) = delete;

  /// Completes `work` when the reduction has ended. On a CUDA device the tensors are read in the
  /// order of torch's current stream.
  /// @throws Error in a forked process, InvalidArgument if a CUDA graph captures the stream
  void push(std::unique_ptr<Reduction> reduction, c10::intrusive_ptr<ReductionWork> work);

  /// Makes all reductions fail, on all ranks: those that were pushed, and all later ones.
  void abort(std::string_view reason) noexcept;

 private:
  struct Task {
    std::unique_ptr<Reduction> reduction;
    c10::intrusive_ptr<ReductionWork> work;
    std::optional<c10::Event> ready;  ///< on a CUDA device, when the tensors may be read
  };

  void run(const Task& task);
  void run_and_complete(Task task) noexcept;
  Communicator& communicator();

  const pid_t maker_ = getpid();
  const at::Device device_;
  const CommunicatorOptions options_;
  const Party party_;
  std::atomic<bool> is_over_ = false;

  std::mutex mutex_;  // guards the next two. The communicator itself is used by the thread alone
  std::unique_ptr<Communicator> communicator_;
  std::optional<std::string> aborted_;
  std::exception_ptr failure_;             // set if the ranks failed to meet
  std::unique_ptr<InOrder<Task>> thread_;  // last, so that it ends before the members that it uses
};

}  // namespace byzccl::torch
