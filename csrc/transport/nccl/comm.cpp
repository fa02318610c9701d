// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/comm.hpp"

#include <algorithm>
#include <atomic>
#include <exception>
#include <thread>

#include "csrc/faults/peer_errors.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "csrc/transport/nccl/channels.hpp"

namespace byzccl::nccl {
namespace {

using std::chrono::microseconds;

// How long the destructor waits for messages that are still in flight.
constexpr std::chrono::seconds kPatience{10};

/// Spins before it sleeps, because NCCL usually finishes within microseconds.
class SpinBackoff {
 public:
  void pause() {
    if (++rounds_ < 200) return std::this_thread::yield();
    pause_for(microseconds(std::min(rounds_ - 190, 500)));
  }

 private:
  int rounds_ = 0;
};

ncclResult_t post(const Transfer& message, ncclComm_t comm, cudaStream_t stream) {
  return message.sends
             ? ncclSend(message.data, message.bytes, ncclInt8, message.peer, comm, stream)
             : ncclRecv(message.data, message.bytes, ncclInt8, message.peer, comm, stream);
}

ncclDataType_t type_of(DType dtype) {
  switch (dtype) {
    case DType::kFloat16:
      return ncclFloat16;
    case DType::kBFloat16:
      return ncclBfloat16;
    case DType::kFloat64:
      return ncclFloat64;
    case DType::kFloat32:
      break;
  }
  return ncclFloat32;
}

PeerError late(const char* call, int peer) {
  const std::string who = peer == PeerError::kAny ? "some rank" : concat("rank ", peer);
  return {peer, true, concat(who, " did not come in time (", call, ")")};
}

PeerError aborted() { return {PeerError::kAny, false, "the transport was aborted"}; }

/// A peer that dies while NCCL connects causes any of these three errors (NCCL 2.28.9, proxy.cc and
/// misc/ipcsocket.cc), so the ranks must find out together whose fault it is.
/// @throws PeerError if the error may come from another rank or the network; otherwise NcclError
void check_remote(ncclResult_t result, const char* call, ncclComm_t comm) {
  if (result == ncclRemoteError || result == ncclSystemError || result == ncclInternalError) {
    throw collective::NetworkError(describe(result, call, comm));
  }
  check(result, call, comm);
}

/// The configuration of byzccl's communicators, whose calls return without waiting for peers.
ncclConfig_t non_blocking(int channels) {
  ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
  config.blocking = 0;
  // It also limits the channels of NVLS and of ncclSend (NCCL 2.28.9, nvls.cc and paths.cc).
  if (channels < kAllChannels) config.maxCTAs = channels;
  return config;
}

}  // namespace

/// An NCCL group belongs to one thread (NCCL 2.28.9, group.cc), and NCCL has no call that tells
/// whether one is open. This thread never has one.
class Comm::LaunchThread {
 public:
  explicit LaunchThread(int device) : thread_([this, device] { serve(device); }) {}
  ~LaunchThread() {
    {
      const std::lock_guard lock(mutex_);
      is_stopping_ = true;
      changed_.notify_all();
    }
    thread_.join();
  }
  LaunchThread(const LaunchThread&) = delete;
  LaunchThread& operator=(const LaunchThread&) = delete;

  /// Returns when `calls` has returned on the thread. @throws the exception of `calls`
  void run(const std::function<void()>& calls) {
    {
      const std::lock_guard lock(mutex_);
      calls_ = &calls;
    }
    changed_.notify_all();
    for (SpinBackoff backoff; calls_ != nullptr;) backoff.pause();
    if (error_) std::rethrow_exception(std::exchange(error_, nullptr));
  }

 private:
  void serve(int device) {
    const cuda::BesideCaptures beside(device);
    std::unique_lock lock(mutex_);
    while (true) {
      changed_.wait(lock, [&] { return calls_ != nullptr || is_stopping_; });
      if (is_stopping_) return;
      try {
        (*calls_)();
      } catch (...) {
        error_ = std::current_exception();
      }
      calls_ = nullptr;
    }
  }

  std::mutex mutex_;
  Condition changed_;
  std::atomic<const std::function<void()>*> calls_ = nullptr;
  std::exception_ptr error_;  // The thread owns it until it has reset `calls_`.
  bool is_stopping_ = false;
  Thread thread_;  // last, because it uses the other members
};

int only_peer(std::span<const Transfer> messages) {
  const int first = messages.front().peer;
  const bool alike = std::all_of(messages.begin(), messages.end(),
                                 [&](const Transfer& message) { return message.peer == first; });
  return alike ? first : PeerError::kAny;
}

void await(ncclComm_t comm, const char* call, const Comm::Patience& patience) {
  SpinBackoff backoff;
  ncclResult_t state = ncclInProgress;
  while (true) {
    check(ncclCommGetAsyncError(comm, &state), "ncclCommGetAsyncError", comm);
    if (state != ncclInProgress) return check_remote(state, call, comm);
    if (Clock::now() > patience.deadline) throw late(call, PeerError::kAny);
    if (patience.interrupt) patience.interrupt();
    backoff.pause();
  }
}

Comm::Comm(const ncclUniqueId& id, int rank, int size, int channels, std::shared_ptr<Ending> ending,
           const Patience& patience, Groups groups)
    : ending_(std::move(ending)) {
  const cuda::BesideCaptures beside;
  if (groups == Groups::kMayBeOpen) {
    launch_thread_ = std::make_unique<LaunchThread>(cuda::current_device());
  }
  ncclConfig_t config = non_blocking(channels);
  ncclComm_t& comm = comms_.emplace_back(nullptr);
  try {
    const char* const call = "ncclCommInitRankConfig";
    outside_groups([&] {
      const ncclResult_t result = ncclCommInitRankConfig(&comm, size, id, rank, &config);
      // Without a communicator, NCCL has not contacted any peer.
      comm == nullptr ? check(result, call) : check_remote(result, call, comm);
    });
    await(comm, call, patience);
  } catch (...) {
    if (comm == nullptr) comms_.clear();
    abort();
    throw;
  }
}

Comm::~Comm() {
  if (comms_.empty()) return;
  const cuda::BesideCaptures beside(ending_->device());
  if (unfinished_split_ == nullptr && finalize()) {
    ending_->destroy(comms_);
  } else {
    abort();
  }
}

bool Comm::finalize() noexcept {
  const Deadline deadline = Clock::now() + kPatience;
  return std::ranges::all_of(comms_, [&](ncclComm_t comm) {
    ncclResult_t state = ncclSuccess;
    outside_groups([&] { state = ncclCommFinalize(comm); });
    SpinBackoff backoff;
    while (state == ncclInProgress && Clock::now() < deadline) {
      if (ncclCommGetAsyncError(comm, &state) != ncclSuccess) return false;
      backoff.pause();
    }
    return state == ncclSuccess;
  });
}

void Comm::outside_groups(const std::function<void()>& calls) {
  launch_thread_ ? launch_thread_->run(calls) : calls();
}

void Comm::launch(int number, std::span<const Transfer> messages, cudaStream_t stream,
                  Deadline deadline) {
  {
    const std::lock_guard lock(mutex_);
    if (comms_.empty()) throw aborted();
    const ncclComm_t comm = comms_[number];
    ncclResult_t ended = ncclSuccess;
    outside_groups([&] {
      check(ncclGroupStart(), "ncclGroupStart");
      ncclResult_t posted = ncclSuccess;
      for (const Transfer& message : messages) {
        posted = post(message, comm, stream);
        if (posted != ncclSuccess && posted != ncclInProgress) break;
      }
      ended = ncclGroupEnd();  // also after a failure, to close the group
      check_remote(posted, "ncclSend or ncclRecv", comm);
      check_remote(ended, "ncclGroupEnd", comm);
    });
    if (ended == ncclSuccess) return;
  }
  settle("ncclGroupEnd", only_peer(messages), deadline);
}

/// The parent is in progress until the new communicator exists, and its abort ends the split.
int Comm::split(int color, int key, int channels, Deadline deadline) {
  const cuda::BesideCaptures beside;
  ncclConfig_t config = non_blocking(channels);
  const auto enqueue = [&](ncclComm_t parent) {
    unfinished_split_ = std::make_shared<ncclComm_t>(nullptr);
    return ncclCommSplit(parent, color, key, unfinished_split_.get(), &config);
  };
  launch_collective("ncclCommSplit", 0, enqueue, deadline);
  std::unique_lock lock(mutex_);
  if (comms_.empty()) throw aborted();
  const auto number = static_cast<int>(comms_.size());
  comms_.push_back(*unfinished_split_);
  unfinished_split_ = nullptr;
  lock.unlock();
  settle("ncclCommSplit", PeerError::kAny, deadline);
  return number;
}

/// NCCL's operators live on the host. That of a failed call ends with the communicator.
void Comm::sum(int number, const PlainSum& sum, cudaStream_t stream, Deadline deadline) {
  ncclRedOp_t op = ncclSum;
  const auto enqueue = [&](ncclComm_t comm) {
    if (sum.factor != nullptr) {
      check_remote(ncclRedOpCreatePreMulSum(&op, const_cast<void*>(sum.factor), type_of(sum.dtype),
                                            ncclScalarDevice, comm),
                   "ncclRedOpCreatePreMulSum", comm);
    }
    return (sum.scatters ? ncclReduceScatter : ncclAllReduce)(
        sum.x, sum.out, static_cast<std::size_t>(sum.count), type_of(sum.dtype), op, comm, stream);
  };
  launch_collective(sum.scatters ? "ncclReduceScatter" : "ncclAllReduce", number, enqueue,
                    deadline);
  if (sum.factor == nullptr) return;
  const std::lock_guard lock(mutex_);
  if (comms_.empty()) throw aborted();
  check(ncclRedOpDestroy(op, comms_[number]), "ncclRedOpDestroy", comms_[number]);
}

void Comm::all_gather(int number, const void* own, void* table, std::size_t row_bytes,
                      cudaStream_t stream, Deadline deadline) {
  const auto enqueue = [&](ncclComm_t comm) {
    return ncclAllGather(own, table, row_bytes, ncclInt8, comm, stream);
  };
  launch_collective("ncclAllGather", number, enqueue, deadline);
}

void Comm::launch_collective(const char* call, int number,
                             const std::function<ncclResult_t(ncclComm_t)>& enqueue,
                             Deadline deadline) {
  {
    const std::lock_guard lock(mutex_);
    if (comms_.empty()) throw aborted();
    outside_groups([&] { check_remote(enqueue(comms_[number]), call, comms_[number]); });
  }
  // Always query the state: only ncclSuccess there shows that the kernel is on the stream.
  settle(call, PeerError::kAny, deadline);
}

/// Waits until the launched work is on its stream.
void Comm::settle(const char* call, int peer, Deadline deadline) {
  SpinBackoff backoff;
  while (state() == ncclInProgress) {
    if (Clock::now() > deadline) throw late(call, peer);
    if (interrupt_) interrupt_();
    backoff.pause();
  }
}

ncclResult_t Comm::state() {
  const std::lock_guard lock(mutex_);
  if (comms_.empty()) throw aborted();
  ncclResult_t of_all = ncclSuccess;
  for (const ncclComm_t comm : comms_) {
    ncclResult_t state = ncclSuccess;
    check(ncclCommGetAsyncError(comm, &state), "ncclCommGetAsyncError", comm);
    if (state == ncclInProgress) {
      of_all = state;
    } else {
      check_remote(state, "a message of NCCL", comm);
    }
  }
  return of_all;
}

void Comm::poll() { state(); }

void Comm::abort() noexcept {
  {
    const std::lock_guard lock(mutex_);
    // The lock ensures that no call is using the communicator, and later calls find none.
    if (!comms_.empty()) ending_->begin(std::exchange(comms_, {}), unfinished_split_);
  }
  ending_->wait();
}

}  // namespace byzccl::nccl
