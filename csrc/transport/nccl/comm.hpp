// SPDX-License-Identifier: MIT
// A wrapper that owns an NCCL communicator and those split from it, and never blocks its caller
// beyond a deadline.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <utility>
#include <vector>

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

/// The peer of all messages; PeerError::kAny if there are several.
int only_peer(std::span<const Transfer> messages);

/// Only one thread may use it at a time, except that any thread may call poll() and abort(). NCCL
/// frees the communicator in an abort, so a mutex keeps other calls out of it.
class Comm {
 public:
  /// Limits the wait for the other ranks to join.
  struct Patience {
    Deadline deadline;
    std::function<void()> interrupt = nullptr;  ///< called often; it throws to end the wait
  };

  /// Whether a caller may be between ncclGroupStart() and ncclGroupEnd(). NCCL would defer the
  /// launches until the group ends, so another thread then makes them while the caller waits.
  enum class Groups : std::uint8_t { kClosed, kMayBeOpen };

  /// Ranks 0 to size - 1 join with the same id, each on its current device. `ending` tears the
  /// communicator down if it is aborted.
  /// @param channels  as in ChannelLimits
  /// @throws NcclError, or PeerError if not all have joined by the deadline
  Comm(const ncclUniqueId& id, int rank, int size, int channels, std::shared_ptr<Ending> ending,
       const Patience& patience, Groups groups = Groups::kClosed);
  /// Completes the enqueued work if the peers take part soon enough, and aborts it otherwise. It
  /// does not depend on the peers' destructors.
  ~Comm();
  Comm(const Comm&) = delete;
  Comm& operator=(const Comm&) = delete;

  /// Puts the messages on the stream as one group; they start together.
  /// @throws NcclError, or PeerError if a peer is not reached by the deadline
  void launch(int number, std::span<const Transfer> messages, cudaStream_t stream,
              Deadline deadline);
  /// Splits off a communicator for the ranks with the same color, and returns its number for the
  /// other calls. That of the constructor's communicator is 0.
  /// @throws as launch()
  int split(int color, int key, int channels, Deadline deadline);
  /// Puts ncclAllReduce or ncclReduceScatter on the stream. @throws as launch()
  void sum(int number, const PlainSum& sum, cudaStream_t stream, Deadline deadline);
  /// Puts ncclAllGather on the stream. @throws as launch()
  void all_gather(int number, const void* own, void* table, std::size_t row_bytes,
                  cudaStream_t stream, Deadline deadline);
  /// Sets a callback that runs during waits for peers. It throws to end the wait.
  void interrupt_by(std::function<void()> check) { interrupt_ = std::move(check); }
  /// @throws PeerError after abort(), or for an asynchronous error of NCCL
  void poll();
  /// Aborts all operations, including those on the streams. Returns when NCCL and the work that
  /// follows it have released every buffer, or when the Ending's timeout has passed.
  void abort() noexcept;
  /// Whether every buffer has been released after abort().
  bool let_go() const noexcept { return ending_->over(); }

 private:
  class LaunchThread;

  void outside_groups(const std::function<void()>& calls);
  void launch_collective(const char* call, int number,
                         const std::function<ncclResult_t(ncclComm_t)>& enqueue, Deadline deadline);
  ncclResult_t state();
  void settle(const char* call, int peer, Deadline deadline);
  bool finalize() noexcept;

  const std::shared_ptr<Ending> ending_;
  std::mutex mutex_;
  std::vector<ncclComm_t> comms_;                 // by number; empty: aborted
  std::shared_ptr<ncclComm_t> unfinished_split_;  // as in Ending::begin()
  std::function<void()> interrupt_;
  std::unique_ptr<LaunchThread> launch_thread_;  // null with Groups::kClosed
};

/// Waits until the operation on `comm` has completed. @throws NcclError, PeerError
void await(ncclComm_t comm, const char* call, const Comm::Patience& patience);

}  // namespace byzccl::nccl
