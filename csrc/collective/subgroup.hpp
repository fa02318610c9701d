// SPDX-License-Identifier: MIT
// Payload among some of a communicator's ranks.

#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "csrc/collective/messenger.hpp"

namespace byzccl::collective {

/// The messages by which every rank gives every other its row of a table.
struct Gathering {
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
};

/// The messenger of ranks that lie at equal distances. They are numbered from 0 here.
class Subgroup {
 public:
  /// Ranks first, first + stride, .., `size` of them. This rank must be one.
  Subgroup(Messenger& messenger, int first, int stride, int size)
      : messenger_(messenger),
        first_(first),
        stride_(stride),
        size_(size),
        rank_((messenger.rank() - first) / stride) {}

  int rank() const { return rank_; }
  int size() const { return size_; }
  Transport& transport() { return messenger_.transport(); }
  const CommunicatorOptions& options() const { return messenger_.options(); }

  /// In the communicator.
  int rank_of(int peer) const { return first_ + stride_ * peer; }
  int stride() const { return stride_; }
  /// Some of these ranks, given as in the constructor but by their numbers here.
  Subgroup subgroup(int first, int stride, int size) const {
    return {messenger_, rank_of(first), stride_ * stride, size};
  }
  /// @param table  [size()] rows of so many bytes, of which this rank's own is there
  Gathering gathering(void* table, std::size_t row_bytes) const;

  // As Messenger's.

  int peer(int offset) const { return (rank_ + offset + size_) % size_; }
  std::size_t post(const ContentTag& tag, std::span<const Outgoing> out,
                   std::span<const Incoming> in);
  void wait_through(std::size_t end) { messenger_.wait_through(end); }
  Parcels post_uncut(Channel channel, std::span<const Outgoing> out, std::span<const Incoming> in);
  Parcels post_early(Channel channel, std::span<const Incoming> in);
  void are_due(Parcels parcels) { messenger_.are_due(parcels); }
  void wait_received(Parcels parcels, Deadline deadline) {
    messenger_.wait_received(parcels, deadline);
  }
  void wait_sent(Parcels parcels, Deadline deadline) { messenger_.wait_sent(parcels, deadline); }
  Deadline deadline() const { return messenger_.deadline(); }
  /// Whether sum() can be called: the transport has one, and these are all its ranks.
  bool has_sum() { return size_ == messenger_.size() && transport().has_sum(); }
  void sum(const PlainSum& sum) { messenger_.sum(sum); }
  /// For what post_uncut() returned: receives, then sends.
  void wait_for(Parcels parcels) { wait_for(parcels, messenger_.deadline()); }
  /// The same for peers that may have messages of their own to wait for.
  void wait_long_for(Parcels parcels) { wait_for(parcels, messenger_.late_deadline()); }
  Messenger::PostedPair post_pair(const ContentTag& tag, const Outgoing& out, const Incoming& in) {
    return messenger_.post_pair(tag, {rank_of(out.peer), out.data, out.bytes},
                                {rank_of(in.peer), in.data, in.bytes});
  }
  void wait(std::size_t posted) { messenger_.wait(posted); }
  void clear() { messenger_.clear(); }

 private:
  void wait_for(Parcels parcels, Deadline deadline);
  template <class Parcel>
  std::vector<Parcel> in_communicator(std::span<const Parcel> parcels) const;

  Messenger& messenger_;
  const int first_;
  const int stride_;
  const int size_;
  const int rank_;
};

}  // namespace byzccl::collective
