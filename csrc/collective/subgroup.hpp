// SPDX-License-Identifier: MIT
// Messaging among a subset of a communicator's ranks.

#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "csrc/collective/messenger.hpp"

namespace byzccl::collective {

/// The messages of an all-gather, in which every rank sends its row of a table to every other.
struct Gathering {
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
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

  /// Converts a subgroup rank to its rank in the communicator.
  int rank_of(int peer) const { return first_ + stride_ * peer; }
  int stride() const { return stride_; }
  /// Selects a subset as the constructor does, but by subgroup ranks.
  Subgroup subgroup(int first, int stride, int size) const {
    return {messenger_, rank_of(first), stride_ * stride, size};
  }
  /// @param table  [size()] rows of `row_bytes` each, with this rank's row filled in
  Gathering gathering(void* table, std::size_t row_bytes) const;

  // These are as in Messenger, with subgroup ranks.

  int peer(int offset) const { return (rank_ + offset + size_) % size_; }
  std::size_t post(const ContentTag& tag, std::span<const Outgoing> out,
                   std::span<const Incoming> in);
  void wait_through(std::size_t end) { messenger_.wait_through(end); }
  Parcels post_uncut(Channel channel, std::span<const Outgoing> out, std::span<const Incoming> in);
  Parcels post_early(Channel channel, std::span<const Outgoing> out, std::span<const Incoming> in);
  void detach(std::size_t posted) { messenger_.detach(posted); }
  void are_due(Parcels parcels) { messenger_.are_due(parcels); }
  void wait_received(Parcels parcels, Deadline deadline) {
    messenger_.wait_received(parcels, deadline);
  }
  void wait_sent(Parcels parcels, Deadline deadline) { messenger_.wait_sent(parcels, deadline); }
  Deadline deadline() const { return messenger_.deadline(); }
  /// Gives the subgroup the transport's collectives, as Transport::split(). Repeated calls do
  /// nothing.
  void split();
  /// Whether sum() and all_gather() can be called: the transport has them, and the subgroup has all
  /// ranks or was split.
  bool has_sum() { return split_ || (size_ == messenger_.size() && transport().has_sum()); }
  void sum(const PlainSum& sum) { messenger_.sum(collectives(), size_, sum); }
  void all_gather(void* table, std::size_t row_bytes) {
    messenger_.all_gather(collectives(), size_, table, row_bytes);
  }
  /// Waits for what post_uncut() returned: first the receives, then the sends.
  void wait_for(Parcels parcels) { wait_for(parcels, messenger_.deadline()); }
  /// Like wait_for(), with Messenger::late_deadline().
  void wait_long_for(Parcels parcels) { wait_for(parcels, messenger_.late_deadline()); }
  Messenger::PostedPair post_pair(const ContentTag& tag, const Outgoing& out, const Incoming& in) {
    return messenger_.post_pair(tag, {rank_of(out.peer), out.data, out.bytes},
                                {rank_of(in.peer), in.data, in.bytes});
  }
  void wait(std::size_t posted) { messenger_.wait(posted); }
  void clear() { messenger_.clear(); }

 private:
  Collectives& collectives() { return split_ ? *split_ : transport(); }
  void wait_for(Parcels parcels, Deadline deadline);
  template <class Parcel>
  std::vector<Parcel> in_communicator(std::span<const Parcel> parcels) const;

  Messenger& messenger_;
  const int first_;
  const int stride_;
  const int size_;
  const int rank_;
  std::shared_ptr<Collectives> split_;
};

}  // namespace byzccl::collective
