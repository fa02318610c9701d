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
void Ending::release(const std::vector<ncclComm_t>& comms,
                     const std::function<void(ncclComm_t)>& call,
                     std::chrono::milliseconds limit) noexcept {
  const auto running = std::make_shared<Running>();
  const auto count = [running, is_awaited = !streams_->was_captured()](int threads) {
    if (is_awaited) awaited_at_exit().add(threads);
    running->add(threads);  // This is last, because the caller may then destroy its Scheduler.
  };
  for (const ncclComm_t comm : comms) {
    const auto run = [=, device = device()] {
      const cuda::BesideCaptures beside(device);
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
  release(comms, [](ncclComm_t comm) { ncclCommDestroy(comm); }, kLongestRelease);
}

void Ending::begin(const std::vector<ncclComm_t>& comms,
                   const std::shared_ptr<ncclComm_t>& split) noexcept {
  // The flag is set first, because aborting NCCL unblocks the kernels that are queued after it.
  streams_->mark_aborted();
  {
    const std::lock_guard lock(mutex_);
    deadline_ = Clock::now() + patience_;
  }
  try {
    Thread([self = shared_from_this(), comms, split] { self->end(comms, split); }).detach();
  } catch (const std::exception&) {  // no thread is available, so block without a timeout
    end(comms, split);
  }
}

/// NCCL stops its kernels at once, but may return only when a hung rank of the node has exited. The
/// streams alone therefore tell whether the buffers are released.
void Ending::end(const std::vector<ncclComm_t>& comms,
                 const std::shared_ptr<ncclComm_t>& split) noexcept {
  const cuda::BesideCaptures beside(device());
  // NCCL hands over the result of a split even if that fails, at the latest during the parent's
  // abort. The parent goes first also because it writes the split's abort flag (2.28.9, init.cc).
  const auto abort = [parent = comms.front(), split](ncclComm_t comm) {
    const bool is_splitting = split != nullptr && comm == parent;
    ncclCommAbort(comm);
    if (is_splitting && *split != nullptr) ncclCommAbort(*split);
  };
  release(comms, abort, std::min(kLongestRelease, patience_ / 2));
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
  const cuda::DeviceScope scope(device(), std::nothrow);
  // If another thread began the abort, the communicator's worker may have enqueued kernels since.
  const Deadline deadline = Clock::now() + patience_;
  while (!streams_->is_idle() && Clock::now() < deadline) pause_for(std::chrono::milliseconds(1));
}

bool Ending::over() const noexcept {
  const std::lock_guard lock(mutex_);
  return over_ && streams_->is_idle();
}

}  // namespace byzccl::nccl
