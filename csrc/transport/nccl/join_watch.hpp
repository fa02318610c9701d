// SPDX-License-Identifier: MIT
// Notices a rank that fails while the ranks create their transport. NCCL may wait for such a rank
// without end, or report its death as an error of a healthy rank.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::nccl {

/// What carries the messages of a control transport.
enum class Carrier : std::uint8_t { kHost, kNccl };

/// After a failure, the ranks blame those that stay silent in the store. A thread of the watch
/// therefore answers for this rank, which may be busy in CUDA or NCCL for many seconds.
///
/// One thread calls all methods. Unless finish() has returned, abort `control` before the watch is
/// destroyed.
class JoinWatch {
 public:
  JoinWatch(Transport& control, Carrier carrier, std::chrono::milliseconds timeout);
  ~JoinWatch() { stop(); }
  JoinWatch(const JoinWatch&) = delete;
  JoinWatch& operator=(const JoinWatch&) = delete;

  /// Begins to watch the connections to the peers. Call it once all ranks have arrived.
  void watch_peers();
  /// Call it often during a wait. @throws PeerError if a rank has failed or a peer is lost
  void poll();
  /// Tells the peers that this rank has joined, and may close its connections. @throws PeerError
  void finish();
  /// Ends the thread, so that this rank can report a failure itself.
  void stop() noexcept;

  /// Whether the thread has found another rank's failure. It has then aborted a host's `control`.
  bool has_found_failure() const { return has_found_failure_; }
  /// Whether a peer has closed its connection without a word in the store, as a dead rank does.
  bool has_dead_peer();

 private:
  /// The message with which a peer says that it has joined.
  struct Awaited {
    std::byte content{};
    std::unique_ptr<Work> work;
  };

  void answer_failure();
  std::optional<int> lost_peer();

  Transport& control_;
  const Carrier carrier_;
  const std::chrono::milliseconds timeout_;
  std::map<int, Awaited> awaited_;  // by peer
  Deadline next_look_ = Clock::now();
  std::atomic<Deadline> last_poll_ = Clock::now();
  std::atomic<bool> has_found_failure_ = false;
  std::mutex mutex_;
  Condition changed_;
  bool is_stopping_ = false;
  Thread thread_;  // last, because it uses the other members
};

}  // namespace byzccl::nccl
