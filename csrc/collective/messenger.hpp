// SPDX-License-Identifier: MIT
// The messages that a rank has in flight, with byte counts and timeouts. A Subgroup posts them.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "csrc/faults/waits.hpp"
#include "csrc/path/path.hpp"
#include "csrc/path/tolerance.hpp"

namespace byzccl::collective {

/// Bytes that one rank has transferred. Any thread may read them.
struct Traffic {
  std::atomic<std::int64_t> sent{0};
  std::atomic<std::int64_t> received{0};
};

/// Owns posted messages until they complete or, after a failure, until drop_all(). The transport
/// may access their buffers until then, so the buffers must outlive a failure too.
class Messenger {
 public:
  Messenger(Transport& transport, const Path& path, Traffic& traffic)
      : transport_(transport), path_(path), traffic_(traffic), waits_(transport.size()) {}

  int rank() const { return transport_.rank(); }
  int size() const { return transport_.size(); }
  Transport& transport() { return transport_; }
  const Path& path() const { return path_; }
  Traffic& traffic() { return traffic_; }
  Waits& waits() { return waits_; }
  Tolerance& tolerance() { return tolerance_; }
  /// How many ranks may lie together about a peer.
  int f() const { return tolerance_.f(path_, size()); }

  /// The deadline of a wait that begins now.
  Deadline deadline() const { return Clock::now() + path_.timeout; }

  /// Takes over a posted message and returns its number. wait() adds its bytes to `counter`.
  std::size_t keep(int peer, std::unique_ptr<Work> work, std::size_t bytes,
                   std::atomic<std::int64_t>& counter, const void* received = nullptr);
  /// The number of the next message.
  std::size_t end() const { return first_ + posted_.size(); }
  /// Leaves a message in flight while later ones come and go: wait_through() and clear() skip it.
  void detach(std::size_t posted) { at(posted).detached = true; }
  /// The messages that suspend() has detached.
  struct Suspended {
    std::size_t waited = 0;
    std::vector<std::size_t> numbers;
  };
  /// Detaches all messages in flight until resume() is called.
  Suspended suspend();
  void resume(const Suspended& messages);
  /// Only a message that is due makes its peer count as missing().
  void set_due(std::size_t posted, bool due) { at(posted).due = due; }
  /// Waits for one message, unless it was already waited for. @throws PeerError
  void wait(std::size_t number, Deadline deadline);
  using TakeReceived = std::function<void(std::span<const std::byte>)>;
  /// Waits for all messages before `end`, each with its own timeout, and passes each received one
  /// to `take` at once. @throws PeerError
  void wait_through(std::size_t end, const TakeReceived& take = nullptr);

  /// After a failed wait, returns the peers with incomplete messages, in ascending order. Calling
  /// it may terminate messages in flight.
  std::vector<int> missing();
  /// The subset of missing() that is known to be disconnected. Calling it terminates nothing.
  std::vector<int> lost();

  /// Drops the messages that are not detached. They must all be complete.
  void clear();
  /// Drops all messages. The transport must have been aborted.
  void drop_all();

 private:
  struct Posted {
    int peer;
    std::unique_ptr<Work> work;  ///< null once it was waited for
    std::size_t bytes;
    std::atomic<std::int64_t>* counter;
    const std::byte* received;  ///< null for a send
    bool due = true;
    bool detached = false;
  };

  /// Messages are numbered consecutively, so a number stays valid while earlier ones are dropped.
  Posted& at(std::size_t number) { return posted_[number - first_]; }

  Transport& transport_;
  const Path& path_;
  Traffic& traffic_;
  Waits waits_;
  Tolerance tolerance_;
  std::deque<Posted> posted_;
  std::size_t first_ = 0;   // the number of the first message in `posted_`
  std::size_t waited_ = 0;  // wait_through() has passed all messages before this number
};

}  // namespace byzccl::collective
