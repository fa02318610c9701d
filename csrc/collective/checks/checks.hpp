// SPDX-License-Identifier: MIT
// From `Integrity::kChecked` on, a vector from another rank is used only after its digest matches.

#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/checks/message_reader.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/digest.hpp"

namespace byzccl::collective {

/// A digest in its wire format. The seed is sent only if it was secret.
struct SeededDigest {
  integrity::Digest digest;
  std::uint64_t seed = 0;
};

/// The message checks of one exchange. With `Integrity::kNone` this class does nothing.
///
/// 1. A rank sends a digest with each of its messages.
/// 2. The receiver answers each message with a receipt, and the sender keeps the bytes until it has
///    the receipt. It resends a corrupted message, with up to `kTries` attempts in total.
/// 3. Every rank keeps a digest of what each rank broadcasts, for the Comparison at the end.
///
/// A relay that knew the seed of a digest could alter a vector so that the digest still matches. So
/// in a ring the sender draws a secret seed, and sends it with the digest once all ranks have the
/// vector. The sender knows that seed, but it can give one rank a different vector only by
/// resending. So a rank that requests a resend notifies all others, and all ranks then hash the
/// vectors: see hashes().
///
/// After a PeerError the object must live until the transport has been aborted.
class Checks {
 public:
  static constexpr int kTries = 3;

  /// Digests from another exchange or another communicator do not match.
  ///
  /// @param step     the step of the exchange
  /// @param headers  the headers of the communicator's ranks, or with voters those of `group`.
  ///     Their nonces enter the digests
  Checks(Subgroup& group, std::int64_t step, const std::vector<Header>& headers,
         const MessageReader& reader);

  bool on() const { return digest_.has_value(); }
  /// Computes and sends the digests of messages that have just been posted. The digests of a ring's
  /// vectors are held back until verify().
  /// @param shared  whether each sender sends the same bytes to all other ranks
  void post(const ContentTag& tag, const Transfers& transfers, bool shared);
  /// Records bytes as broadcast before this rank sends them, so that they can be compared first.
  void record_own(const ContentTag& tag, const void* data, std::size_t bytes) {
    if (on()) record(group_.rank(), tag, {}, data, bytes);
  }
  /// Verifies the messages of the oldest unverified post(). They must have arrived, possibly
  /// through relays. Corrupted messages are resent directly by their sender.
  /// @throws ContradictionError  if every attempt is corrupted; it blames both ends of the link
  /// @throws PeerError
  void verify();

  // The following are for Batch and SealedGather, which check messages in fewer rounds.
  /// Returns the first of `count` new numbers of deliveries. All ranks must reserve alike.
  std::uint64_t reserve(std::size_t count) {
    return std::exchange(deliveries_before_, deliveries_before_ + count);
  }
  /// Sends and verifies direct messages under a reserved number. Ranks without any need not call
  /// it.
  void deliver(std::uint64_t delivery, const ContentTag& tag, const Transfers& transfers);
  /// A number that is unique among the messages of an exchange, except for copies of the same
  /// bytes. A receipt includes it too, so the sender detects a receipt from another communicator.
  std::uint64_t number_of(std::uint64_t delivery, int sender) const;
  const integrity::Digester& digester() const { return *digest_; }
  /// The digest of what `sender` has sent in a delivery, from host memory.
  integrity::Digest seal(std::uint64_t delivery, int sender,
                         std::span<const std::byte> bytes) const {
    return (*digest_)(number_of(delivery, sender), bytes.data(), bytes.size());
  }
  /// Adds bytes in host memory to broadcasts().
  void record_broadcast(int sender, std::span<const std::byte> bytes) {
    broadcasts_[sender] = extend(broadcasts_[sender], bytes);
  }
  /// @throws ContradictionError  that blames both ends of the link
  [[noreturn]] void throw_broken_link(int from, int to, const std::string& what) const;

  /// The digest of bytes in host memory under a seed that all ranks know.
  integrity::Digest digest(const void* data, std::size_t bytes) const {
    return (*digest_)(0, data, bytes);
  }
  /// What a rank has found out about earlier messages: a digest, or a number.
  using Finding = integrity::Digest;
  /// Returns [ranks] the finding of each rank, after a single round. Like a receipt, a finding is
  /// not sent again.
  /// @param meanwhile  is called while the messages are in flight
  /// @throws ContradictionError  if one is corrupted; it blames both ends of the link
  /// @throws PeerError
  std::vector<Finding> gather_findings(
      const Finding& own, const std::function<void()>& meanwhile = [] {});
  /// Warns that the link between two ranks has corrupted a message of `sender`, which resends it.
  void warn_of_link(int from, int to, int sender) const;
  /// [ranks] a running SHA-256 of everything that each rank has broadcast, so no rank can find
  /// other data with the same value. Vectors are too long to hash this way: their message digest is
  /// hashed instead.
  const std::vector<integrity::Digest>& broadcasts() const { return broadcasts_; }
  /// [ranks] in a ring, otherwise empty: a SHA-256 of each rank's part of the segments for which
  /// any rank requested a resend. Ranks that agree on broadcasts() have hashed the same segments.
  const std::vector<integrity::Digest>& hashes() const { return hashes_; }
  /// Extends a running hash: returns 128 bits of the SHA-256 of `running` followed by `more`.
  static integrity::Digest extend(const integrity::Digest& running,
                                  std::span<const std::byte> more);

 private:
  using Digest = integrity::Digest;

  enum class Receipt : std::uint8_t { kAltered, kFits, kFitsAndObjects };
  struct Delivery {
    ContentTag tag;
    bool shared;
    std::uint64_t number;                       // number of earlier deliveries
    std::optional<integrity::Digester> secret;  // for this rank's messages, if they are relayed
    // Messages that are not yet confirmed intact, and the digests from their senders.
    Transfers open;
    std::vector<SeededDigest> sent;
    std::vector<SeededDigest> expected;
    std::vector<int> objectors;  // ranks that objected on the first attempt, possibly this one
    PostedRange digests;
    std::vector<std::byte> arrivals;  // [in + out] acknowledgments; the values are unused
    std::vector<Digest> receipts_out;
    std::vector<Digest> receipts_in;
  };

  struct SealedFinding {
    Finding finding;
    Digest seal;
  };

  void post(std::uint64_t number, const ContentTag& tag, const Transfers& transfers, bool shared);
  std::vector<Digest> digests(const Delivery& delivery,
                              std::span<const MessageReader::Message> messages) const;
  void take_digests(Delivery& delivery) const;
  void await_arrivals(Delivery& delivery);
  void post_digests(Delivery& delivery);
  std::vector<Outgoing> by_sender(const Delivery& delivery) const;
  void hash_disputed(const Delivery& delivery, std::span<const Outgoing> vectors);
  std::vector<bool> which_fit(const Delivery& delivery) const;
  void exchange_receipts(Delivery& delivery, int tries);
  void settle(Delivery& delivery, const std::vector<bool>& arrived, const std::vector<bool>& fits);
  void record(int sender, const ContentTag& tag, const Digest& digest, const void* data,
              std::size_t bytes);
  void warn(const Delivery& delivery, const std::vector<bool>& arrived) const;
  std::string describe_link(int from, int to) const;

  Subgroup& group_;
  const std::vector<Header>& headers_;
  const MessageReader& reader_;
  std::optional<integrity::Digester> digest_;  // empty with Integrity::kNone
  std::uint64_t deliveries_before_ = 0;
  std::deque<Delivery> deliveries_;  // not yet verified
  std::vector<SealedFinding> findings_;
  std::vector<Digest> broadcasts_;
  std::vector<Digest> hashes_;
};

}  // namespace byzccl::collective
