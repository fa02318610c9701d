// SPDX-License-Identifier: MIT
// The owner of an NCCL communicator, which never blocks its caller beyond a deadline.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <utility>

#include "csrc/transport/nccl/ending.hpp"
#include "csrc/transport/nccl/result.hpp"

namespace byzccl::nccl {

/// One ncclSend or ncclRecv.
struct Transfer {
  bool sends = false;
  int peer = 0;
  void* data = nullptr;
  std::size_t bytes = 0;
};

/// Where NCCL writes a T when all ranks have come, which may be after this one has given up: these
/// places stay for good.
template <class T>
T& lasting_place() {
  static std::mutex mutex;
  static auto& places = *new std::deque<T>;
  const std::lock_guard lock(mutex);
  return places.emplace_back(nullptr);
}

/// One thread at a time, but abort() may come from any: NCCL frees the communicator then, so no
/// call may be inside it.
class Comm {
 public:
  /// How long it waits for the other ranks to join.
  struct Patience {
    Deadline deadline;
    std::function<void()> interrupt = nullptr;  ///< called often; what it throws ends the wait
  };

  /// Ranks 0 to size - 1 join under the same id, each on its current device. `ending` is how it
  /// ends if it is given up.
  /// @throws NcclError, or PeerError if not all have joined by the deadline
  Comm(const ncclUniqueId& id, int rank, int size, std::shared_ptr<Ending> ending,
       const Patience& patience);
  /// The same ranks as `parent`, in the order of `rank`; `parent` must be idle.
  Comm(ncclComm_t parent, int rank, std::shared_ptr<Ending> ending, const Patience& patience);
  /// Ends the enqueued work, if the peers play their parts before long; gives it up if not.
  ~Comm();
  Comm(const Comm&) = delete;
  Comm& operator=(const Comm&) = delete;

  /// Puts the messages on the stream as one group; they start together.
  /// @throws NcclError, or PeerError if a peer is not reached by the deadline
  void launch(std::span<const Transfer> messages, cudaStream_t stream, Deadline deadline);
  /// Puts ncclAllReduce or ncclReduceScatter on the stream. @throws as launch()
  void sum(const PlainSum& sum, cudaStream_t stream, Deadline deadline);
  /// launch() calls it while it waits for peers; what it throws ends the wait.
  void interrupt_by(std::function<void()> check) { interrupt_ = std::move(check); }
  /// Another communicator of the same ranks, which must all be idle. The caller ends it.
  /// @throws as launch()
  ncclComm_t split(Deadline deadline);
  /// @throws PeerError after abort(), or for an error that NCCL met meanwhile
  void poll();
  /// Ends all operations, here and on the streams. Returns when NCCL and the work behind it have
  /// let go of every buffer, or when the patience of the ending has passed.
  void abort() noexcept;
  /// After abort(): whether they have.
  bool let_go() const noexcept { return ending_->over(); }

 private:
  ncclResult_t state();
  void settle(const char* call, int peer, Deadline deadline);
  bool finalize() noexcept;

  const std::shared_ptr<Ending> ending_;
  std::mutex mutex_;
  ncclComm_t comm_ = nullptr;  // null: aborted
  std::function<void()> interrupt_;
};

/// Until the operation on `comm` has ended. @throws NcclError, PeerError
void await(ncclComm_t comm, const char* call, const Comm::Patience& patience);

}  // namespace byzccl::nccl
