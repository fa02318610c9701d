// SPDX-License-Identifier: MIT
// Messages of bounded size over a transport, counted, each waited for with a deadline.

#pragma once

#include <atomic>
#include <byzccl/options.hpp>
#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/device.hpp"
#include "csrc/faults/waits.hpp"

namespace byzccl::collective {

/// Bytes that one rank has moved. Read by any thread.
struct Traffic {
  std::atomic<std::int64_t> sent{0};
  std::atomic<std::int64_t> received{0};
};

/// Messages of so many bytes take longer to move than to start: 4 MiB, and 32 MiB between devices,
/// where a start takes the host 30 to 60 us and NVLink moves 13 to 27 MB in that time.
inline std::size_t worthwhile_bytes(const Device& device) {
  return std::size_t{device.enqueues() ? 32u : 4u} << 20;
}

/// Payload of the host's own, which never lies on a device.
inline bool is_of_host(const ContentTag& tag) { return tag.content == Content::kHeld; }

/// `bytes` at `data` that go to `peer`, or come from it.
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

/// Posted messages stay in here until they are done or, after a failure, until clear(): a transport
/// may touch a buffer until then, so buffers must outlive the failure too.
class Messenger {
 public:
  Messenger(Transport& transport, const CommunicatorOptions& options, Traffic& traffic)
      : transport_(transport), options_(options), traffic_(traffic), waits_(transport.size()) {}

  int rank() const { return transport_.rank(); }
  int size() const { return transport_.size(); }
  Transport& transport() { return transport_; }
  const CommunicatorOptions& options() const { return options_; }
  const Traffic& traffic() const { return traffic_; }
  Waits& waits() { return waits_; }

  /// The peer `offset` ranks further on: ranks that go through the offsets in the same order meet a
  /// different peer each, so nobody is the target of all at once.
  int peer(int offset) const { return (rank() + offset + size()) % size(); }

  /// Starts all transfers of payload: parcels larger than chunk_bytes are cut, and the peers take
  /// turns. Finish with wait_through() of what this returns; each message has the timeout for
  /// itself. What is_of_host() travels between hosts.
  std::size_t post(const ContentTag& tag, std::span<const Outgoing> out,
                   std::span<const Incoming> in);
  /// Waits for what was posted until post() returned `end`. @throws PeerError
  void wait_through(std::size_t end);
  /// From host to host, for short parcels that are not payload: none is cut, and none is empty.
  /// wait_received() and wait_sent() finish them.
  Parcels post_uncut(Channel channel, std::span<const Outgoing> out, std::span<const Incoming> in);
  /// Receives parcels that no peer sends before it has got something from this rank. Until
  /// are_due() no peer counts as missing because of them.
  Parcels post_early(Channel channel, std::span<const Incoming> in);
  void are_due(Parcels parcels);
  /// Waits for these, whatever else is under way. Receives first: a peer that sends but takes
  /// nothing is found by its messages. @throws PeerError
  void wait_received(Parcels parcels, Deadline deadline);
  void wait_sent(Parcels parcels, Deadline deadline);
  /// The deadline of a wait that begins now.
  Deadline deadline() const { return Clock::now() + options_.timeout; }
  /// ... for peers that may have messages of their own to wait for.
  Deadline late_deadline() const { return Clock::now() + 2 * options_.timeout; }

  struct PostedPair {
    std::size_t in;
    std::size_t out;
  };
  /// One message of payload each way, as a batch. They count as moved once they are waited for.
  PostedPair post_pair(const ContentTag& tag, const Outgoing& out, const Incoming& in);
  /// Waits for what post_* returned, unless that was done. @throws PeerError
  void wait(std::size_t posted) { wait(posted, deadline()); }

  /// Enqueues the transport's own sum. Its traffic is counted as that of a ring. @throws PeerError
  void sum(const PlainSum& sum);

  /// Once a wait has failed: the peers of messages that are not done, ascending. Messages under way
  /// may end.
  std::vector<int> missing();
  /// Those of them that are known to be gone. Nothing ends.
  std::vector<int> lost();

  /// Forgets everything posted. Only when all of it is done, or the transport aborted.
  void clear();

 private:
  struct Posted {
    int peer;
    std::unique_ptr<Work> work;  ///< null once it was waited for
    std::size_t bytes;
    std::atomic<std::int64_t>* counter;
    bool due = true;
  };

  void wait(std::size_t posted, Deadline deadline);
  void post_cut(Transport& over, Channel channel, const ContentTag& tag,
                std::span<const Outgoing> out, std::span<const Incoming> in, std::size_t limit);
  std::size_t keep(int peer, std::unique_ptr<Work> work, std::size_t bytes,
                   std::atomic<std::int64_t>& as);

  Transport& transport_;
  const CommunicatorOptions& options_;
  Traffic& traffic_;
  Waits waits_;
  std::vector<Posted> posted_;
  std::size_t waited_ = 0;  // wait_through() has come so far
};

}  // namespace byzccl::collective
