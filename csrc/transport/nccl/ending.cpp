// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/ending.hpp"

#include <algorithm>
#include <byzccl/pause.hpp>
#include <cstdlib>
#include <exception>

namespace byzccl::nccl {
namespace {

/// NCCL's proxy threads notice the end within half a second each.
constexpr std::chrono::milliseconds kLongestRelease{2000};
constexpr std::chrono::milliseconds kLongestExit{10'000};

/// Counts threads that are inside NCCL.
class Running {
 public:
  void add(int threads) {
    const std::lock_guard lock(mutex_);
    count_ += threads;
    changed_.notify_all();
  }
  bool await_none(std::chrono::milliseconds limit) {
    std::unique_lock lock(mutex_);
    return changed_.wait_for(lock, limit, [&] { return count_ == 0; });
  }

 private:
  std::mutex mutex_;
  Condition changed_;
  int count_ = 0;
};

/// CUDA has registered its exit handlers by now, so this one runs before them.
Running& awaited_at_exit() {
  static Running& running = *[] {
    std::atexit([] { await_endings(kLongestExit); });
    return new Running;
  }();
  return running;
}

}  // namespace

bool await_endings(std::chrono::milliseconds limit) noexcept {
  return awaited_at_exit().await_none(limit);
}

/// ncclCommDestroy and ncclCommAbort can block until the node's other ranks have ended their
/// communicators, or until the program has destroyed its graphs. Each call gets a thread, because
/// the kernels of one communicator can hold up the abort of another.
void Ending::release(const std::vector<ncclComm_t>& comms, ncclResult_t (*call)(ncclComm_t),
                     std::chrono::milliseconds limit) noexcept {
  const auto running = std::make_shared<Running>();
  const auto count = [running, is_awaited = !streams_->was_captured()](int threads) {
    if (is_awaited) awaited_at_exit().add(threads);
    running->add(threads);  // This is last, because the caller may then destroy its Scheduler.
  };
  for (const ncclComm_t comm : comms) {
    const auto run = [=, device = streams_->device()] {
      const cuda::BesideCaptures beside;
      cudaSetDevice(device);
      call(comm);
      count(-1);
    };
    count(1);
    try {
      Thread(run).detach();
    } catch (const std::exception&) {  // No thread is available, so block without a timeout.
      run();
    }
  }
  running->await_none(limit);
}

void Ending::destroy(const std::vector<ncclComm_t>& comms) noexcept {
  release(comms, ncclCommDestroy, kLongestRelease);
}

void Ending::abandon(ncclComm_t comm) noexcept { release({comm}, ncclCommAbort, {}); }

void Ending::begin(std::vector<ncclComm_t> comms) noexcept {
  // The flag is set first, because aborting NCCL unblocks the kernels that are queued after it.
  streams_->mark_aborted();
  {
    const std::lock_guard lock(mutex_);
    deadline_ = Clock::now() + patience_;
  }
  try {
    Thread([self = shared_from_this(), comms] { self->end(comms); }).detach();
  } catch (const std::exception&) {  // no thread is available, so block without a timeout
    end(comms);
  }
}

/// NCCL stops its kernels at once, but may return only when a hung rank of the node has exited. The
/// streams alone therefore tell whether the buffers are released.
void Ending::end(const std::vector<ncclComm_t>& comms) noexcept {
  const cuda::BesideCaptures beside;
  cudaSetDevice(streams_->device());
  release(comms, ncclCommAbort, std::min(kLongestRelease, patience_ / 2));
  cudaStreamSynchronize(streams_->comm());
  // The work that follows the messages reads and writes the caller's vectors.
  cudaStreamSynchronize(streams_->compute());
  const std::lock_guard lock(mutex_);
  over_ = true;
  changed_.notify_all();
}

void Ending::wait() noexcept {
  std::unique_lock lock(mutex_);
  if (!changed_.wait_until(lock, deadline_, [&] { return over_; })) return;
  lock.unlock();
  // If another thread began the abort, the communicator's worker may have enqueued kernels since.
  const Deadline deadline = Clock::now() + patience_;
  while (!streams_->is_idle() && Clock::now() < deadline) pause_for(std::chrono::milliseconds(1));
}

bool Ending::over() const noexcept {
  const std::lock_guard lock(mutex_);
  return over_ && streams_->is_idle();
}

}  // namespace byzccl::nccl
