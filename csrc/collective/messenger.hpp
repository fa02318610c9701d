// SPDX-License-Identifier: MIT
// Sends and receives messages of bounded size over a transport, with byte counts and timeouts.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/device.hpp"
#include "csrc/faults/waits.hpp"
#include "csrc/path/path.hpp"

namespace byzccl::collective {

/// Bytes that one rank has transferred. Any thread may read them.
struct Traffic {
  std::atomic<std::int64_t> sent{0};
  std::atomic<std::int64_t> received{0};
};

/// Whether payload with this tag is always in host memory.
inline bool is_of_host(const ContentTag& tag) { return tag.content == Content::kHeld; }

/// A parcel: `bytes` bytes at `data` to send to `peer` or to receive from it.
struct Outgoing {
  int peer = 0;
  const void* data = nullptr;
  std::size_t bytes = 0;
};
struct Incoming {
  int peer = 0;
  void* data = nullptr;
  std::size_t bytes = 0;
};

/// Messages that were posted together: first the receives, then the sends.
struct Parcels {
  std::size_t first = 0;
  std::size_t sends = 0;
  std::size_t end = 0;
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
  const Traffic& traffic() const { return traffic_; }
  Waits& waits() { return waits_; }

  /// The peer at `offset` from this rank. Ranks that iterate over the offsets in the same order
  /// each address a different peer, so no rank is the target of all others at once.
  int peer(int offset) const { return (rank() + offset + size()) % size(); }

  /// Starts payload transfers. Parcels larger than chunk_bytes are split, and the chunks are
  /// interleaved across peers. Pass the result to wait_through(); each message has its own timeout.
  /// Payload that is_of_host() uses the control transport.
  std::size_t post(const ContentTag& tag, std::span<const Outgoing> out,
                   std::span<const Incoming> in);
  /// Waits for everything posted up to the post() that returned `end`. @throws PeerError
  void wait_through(std::size_t end);
  /// Posts short control parcels from host to host. They are not split and must not be empty.
  /// Complete them with wait_received() and wait_sent().
  Parcels post_uncut(Channel channel, std::span<const Outgoing> out, std::span<const Incoming> in);
  /// Like post_uncut(), for parcels that a peer need not have posted yet. They are detached, and do
  /// not make a peer count as missing until are_due() is called.
  Parcels post_early(Channel channel, std::span<const Outgoing> out, std::span<const Incoming> in);
  void are_due(Parcels parcels);
  /// Leaves a message in flight while later ones come and go: wait_through() and clear() skip it.
  void detach(std::size_t posted) { at(posted).detached = true; }
  /// These wait for `parcels` only, whatever else is in flight. Wait for the receives first, so
  /// that a peer that sends but does not receive is diagnosed by its messages. @throws PeerError
  void wait_received(Parcels parcels, Deadline deadline);
  void wait_sent(Parcels parcels, Deadline deadline);
  /// The deadline of a wait that begins now.
  Deadline deadline() const { return Clock::now() + path_.timeout; }
  /// A doubled timeout, for peers that may first have to wait for other messages.
  Deadline late_deadline() const { return Clock::now() + 2 * path_.timeout; }

  struct PostedPair {
    std::size_t in;
    std::size_t out;
  };
  /// Posts one payload send and one receive as a batch. Their bytes are counted by wait().
  PostedPair post_pair(const ContentTag& tag, const Outgoing& out, const Incoming& in);
  /// Waits for one posted message, unless it was already waited for. @throws PeerError
  void wait(std::size_t posted) { wait(posted, deadline()); }

  /// Enqueues the sum of `collectives`, which have so many ranks. Its traffic is counted as that of
  /// a ring. @throws PeerError
  void sum(Collectives& collectives, int ranks, const PlainSum& sum);
  /// The same for their all-gather.
  void all_gather(Collectives& collectives, int ranks, void* table, std::size_t row_bytes);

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
    bool due = true;
    bool detached = false;
  };

  /// Messages are numbered consecutively, so a number stays valid while earlier ones are dropped.
  Posted& at(std::size_t number) { return posted_[number - first_]; }
  std::size_t end() const { return first_ + posted_.size(); }

  void wait(std::size_t posted, Deadline deadline);
  void post_cut(Transport& over, Channel channel, const ContentTag& tag,
                std::span<const Outgoing> out, std::span<const Incoming> in, std::size_t limit);
  std::size_t keep(int peer, std::unique_ptr<Work> work, std::size_t bytes,
                   std::atomic<std::int64_t>& as);

  Transport& transport_;
  const Path& path_;
  Traffic& traffic_;
  Waits waits_;
  std::deque<Posted> posted_;
  std::size_t first_ = 0;   // the number of the first message in `posted_`
  std::size_t waited_ = 0;  // wait_through() has passed all messages before this number
};

}  // namespace byzccl::collective
