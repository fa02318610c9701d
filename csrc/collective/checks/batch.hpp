// SPDX-License-Identifier: MIT
// Verifies the direct messages of many buckets by one checksum for each link.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <set>
#include <utility>
#include <vector>

#include "csrc/collective/checks/checks.hpp"

namespace byzccl::collective {

/// The checksums follow the last message on its way, and the receipts are part of the next
/// SealedGather. So a batch takes no round of its own. All ranks add to it equally often, and keep
/// the bytes until that gather. A device is waited for only from send_checksums() on.
///
/// After a PeerError the object must live until the transport has been aborted.
class Batch {
 public:
  Batch(Subgroup& group, Checks& checks, const MessageReader& reader)
      : group_(group), checks_(checks), reader_(reader), sent_(reader), received_(reader) {}

  /// Adds messages that have just been posted.
  void add(const ContentTag& tag, const Transfers& transfers);
  /// Call it for each add() in turn, once its messages have arrived.
  void hash_next_arrivals();
  /// Call it after the last add().
  void send_checksums();
  /// Call it after send_checksums() and the last hash_next_arrivals(). @throws PeerError
  void compare_checksums();
  /// The senders whose messages do not match their checksum.
  const std::set<int>& altered() const { return altered_; }
  /// Sends all messages to `receivers` again, and receives those of altered() again.
  /// @throws as Checks::verify()
  void repeat(const std::set<int>& receivers);

 private:
  integrity::Digest* checksum(std::size_t index) const {
    return static_cast<integrity::Digest*>(checksums_.get()) + index;
  }

  Subgroup& group_;
  Checks& checks_;
  const MessageReader& reader_;
  std::vector<std::pair<ContentTag, Transfers>> posts_;
  std::size_t arrived_ = 0;  // the number of posts whose incoming messages are hashed
  PendingDigests sent_;
  PendingDigests received_;
  // The peer of each of those digests.
  std::vector<int> receivers_;
  std::vector<int> senders_;
  std::uint64_t delivery_ = 0;       // It numbers the checksums. repeat() uses the next numbers.
  std::shared_ptr<void> checksums_;  // [2, ranks] on the device: the incoming, and the outgoing
  PostedRange posted_;
  std::set<int> altered_;
};

}  // namespace byzccl::collective
