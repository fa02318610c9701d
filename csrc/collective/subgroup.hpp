// SPDX-License-Identifier: MIT
// Sends and receives messages of bounded size among a subset of a communicator's ranks.

#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "csrc/collective/messenger.hpp"
#include "csrc/device/device.hpp"

namespace byzccl::collective {

/// Whether payload with this tag is always in host memory.
inline bool is_of_host(const ContentTag& tag) { return tag.content == Content::kHeld; }

/// A transfer: `bytes` bytes at `data` to send to `peer` or to receive from it.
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

/// The transfers that a rank posts together. None of them is empty.
struct Transfers {
  std::vector<Outgoing> out = {};
  std::vector<Incoming> in = {};

  void send(int to, const void* data, std::size_t bytes) {
    if (bytes > 0) out.push_back({to, data, bytes});
  }
  void receive(int from, void* data, std::size_t bytes) {
    if (bytes > 0) in.push_back({from, data, bytes});
  }
};

/// Messages that were posted together: first the receives, then the sends.
struct PostedRange {
  std::size_t first = 0;
  std::size_t sends = 0;
  std::size_t end = 0;
};

/// A view of a Messenger for evenly spaced ranks, which are renumbered from 0.
class Subgroup {
 public:
  /// Selects the `size` ranks first, first + stride, ..., which must include this rank.
  Subgroup(Messenger& messenger, int first, int stride, int size)
      : messenger_(messenger),
        first_(first),
        stride_(stride),
        size_(size),
        rank_((messenger.rank() - first) / stride) {}

  int rank() const { return rank_; }
  int size() const { return size_; }
  Transport& transport() { return messenger_.transport(); }
  const Path& path() const { return messenger_.path(); }
  int f() const { return messenger_.f(); }

  /// Converts a subgroup rank to its rank in the communicator.
  int rank_of(int peer) const { return first_ + stride_ * peer; }
  /// The number by which errors and warnings call a subgroup rank, or this rank.
  int job_rank_of(int peer) const { return path().job_ranks.of(rank_of(peer)); }
  int job_rank() const { return job_rank_of(rank_); }
  int stride() const { return stride_; }
  /// Selects a subset as the constructor does, but by subgroup ranks.
  Subgroup subgroup(int first, int stride, int size) const {
    return {messenger_, rank_of(first), stride_ * stride, size};
  }

  /// The peer at `offset` from this rank in a ring of all ranks.
  int peer(int offset) const {
    const int place = (place_ + offset + size_) % size_;
    return ring_ ? (*ring_)[place] : place;
  }
  /// Gives that ring another order than the ascending one.
  void use_ring(std::vector<int> order);
  struct Peers {
    int to;
    int from;
  };
  /// peer(offset) and peer(-offset) for all other ranks. Ranks that iterate over them each address
  /// a different peer, so no rank is the target of all others at once.
  std::vector<Peers> peers() const;
  /// The transfers of an all-gather, in which every rank sends its row of a table to every other.
  /// @param table  [size()] rows of `row_bytes` each, with this rank's row filled in
  Transfers gathering(void* table, std::size_t row_bytes) const;

  /// Starts payload transfers. Transfers larger than chunk_bytes are split, and the chunks are
  /// interleaved across peers. Pass the result to wait_through(). Payload that is_of_host() uses
  /// the control transport.
  std::size_t post(const ContentTag& tag, const Transfers& transfers);
  struct PostedPair {
    std::size_t in;
    std::size_t out;
  };
  /// Posts one payload send and one receive as a batch. Their bytes are counted by wait().
  PostedPair post_pair(const ContentTag& tag, const Outgoing& out, const Incoming& in);
  // These are as in Messenger.
  void wait(std::size_t posted) { messenger_.wait(posted, deadline()); }
  void wait_through(std::size_t end, const Messenger::TakeReceived& take = nullptr) {
    messenger_.wait_through(end, take);
  }
  void detach(std::size_t posted) { messenger_.detach(posted); }
  Messenger::Suspended suspend() { return messenger_.suspend(); }
  void resume(const Messenger::Suspended& messages) { messenger_.resume(messages); }
  void clear() { messenger_.clear(); }
  Deadline deadline() const { return messenger_.deadline(); }
  /// Suspends the messages in flight for as long as `other` runs.
  void run_beside(const std::function<void()>& other) {
    const Messenger::Suspended messages = suspend();
    other();
    resume(messages);
  }

  /// Posts short control transfers from host to host. They are not split.
  PostedRange post_uncut(Channel channel, const Transfers& transfers);
  /// Like post_uncut(), for memory of the device. They take the payload's way, and are detached.
  PostedRange post_behind_payload(Channel channel, const Transfers& transfers);
  /// Like post_uncut(), for transfers that a peer need not have posted yet. They are detached, and
  /// do not make a peer count as missing until are_due() is called.
  PostedRange post_early(Channel channel, const Transfers& transfers);
  void are_due(PostedRange posted);
  /// These wait for `posted` only, whatever else is in flight. Wait for the receives first, so
  /// that a peer that sends but does not receive is diagnosed by its messages. @throws PeerError
  void wait_received(PostedRange posted, Deadline deadline);
  void wait_sent(PostedRange posted, Deadline deadline);
  /// Does both in that order.
  void wait_for(PostedRange posted, Deadline deadline);
  void wait_for(PostedRange posted) { wait_for(posted, deadline()); }
  void exchange_uncut(Channel channel, const Transfers& transfers) {
    wait_for(post_uncut(channel, transfers));
  }

  /// Gives the subgroup the transport's collectives, as Transport::split(). Repeated calls do
  /// nothing.
  void split();
  /// Whether sum() and all_gather() can be called: the transport has them, and the subgroup has all
  /// ranks or was split.
  bool has_sum() { return split_ || (size_ == messenger_.size() && transport().has_sum()); }
  /// These enqueue a collective. Its traffic is counted as that of a ring. @throws PeerError
  void sum(const PlainSum& sum);
  void all_gather(void* table, std::size_t row_bytes);

 private:
  Collectives& collectives() { return split_ ? *split_ : transport(); }
  void count_both_ways(std::int64_t bytes);
  std::size_t receive(Transport& over, Channel channel, const Incoming& in);
  std::size_t send(Transport& over, Channel channel, const ContentTag& tag, const Outgoing& out);
  void post_cut(Transport& over, Channel channel, const ContentTag& tag, const Transfers& transfers,
                std::size_t limit);

  Messenger& messenger_;
  const int first_;
  const int stride_;
  const int size_;
  const int rank_;
  int place_ = rank_;  // in the ring
  std::shared_ptr<const std::vector<int>> ring_;
  std::shared_ptr<Collectives> split_;
};

}  // namespace byzccl::collective
