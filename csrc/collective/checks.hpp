// SPDX-License-Identifier: MIT
// From the level `Integrity::kChecked` on no vector of another rank is used before its digest fits.

#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "csrc/collective/header.hpp"
#include "csrc/collective/message_reader.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/digest.hpp"

namespace byzccl::collective {

/// A digest as it is sent. The seed is sent with it only if it was secret.
struct SeededDigest {
  integrity::Digest digest;
  std::uint64_t seed = 0;
};

/// Of one exchange. At another level nothing here does anything.
///
/// 1. With its messages a rank sends the digest of each.
/// 2. The receiver answers each with a receipt. Until it has the receipt, the sender keeps the
///    bytes. If they came altered it sends them again, up to `kTries` times in all.
/// 3. Of what one rank tells all others it keeps a digest, for the Comparison at the end.
///
/// A relay that knew the seed of a digest could alter a vector so that the digest still fits. So in
/// a ring the sender draws a secret seed, and sends it with the digest when all have the vector.
/// The sender knows that seed. But it can give a rank a vector of its own only by sending again. So
/// a rank that asks again tells all others, and all then hash the vectors: see hashes().
///
/// After a PeerError the object must stay until the transport has been aborted.
class Checks {
 public:
  static constexpr int kTries = 3;

  /// Digests of another exchange do not fit, nor do those of another communicator.
  ///
  /// @param step     of the exchange
  /// @param headers  of the communicator's ranks: their nonces count
  Checks(Subgroup& among, std::int64_t step, const std::vector<Header>& headers,
         const MessageReader& reader);

  bool on() const { return digest_.has_value(); }
  /// Takes the digests of messages that have just been posted. Those of a ring's vectors stay here
  /// until verify(), the others leave at once.
  /// @param shared  every other rank gets the same bytes from one sender
  void post(const ContentTag& tag, std::span<const Outgoing> out, std::span<const Incoming> in,
            bool shared);
  /// Counts bytes that this rank is about to tell others as told, so that they are compared before.
  void hear_own(const ContentTag& tag, const void* data, std::size_t bytes) {
    if (on()) hear(among_.rank(), tag, {}, data, bytes);
  }
  /// Verifies the messages of the oldest post() that is not verified yet. They have arrived,
  /// possibly by way of other ranks; those that are altered come again from their sender.
  /// @param objects  asked once all messages are there. This rank tells their senders
  /// @return the receivers of the own messages that have not objected
  /// @throws ContradictionError  they are altered each time: it names both ends of the link
  /// @throws PeerError
  std::vector<int> verify(const std::function<bool()>& objects = nullptr);
  /// [ranks] of all that each rank has told all others. Nobody can tell something else that has the
  /// same digest. Only a vector is too long for that: its digest is the message's.
  const std::vector<integrity::Digest>& told() const { return told_; }
  /// [ranks] in a ring, otherwise empty. By SHA-256, of each rank's part of the segments in which
  /// any rank has asked again. Ranks that agree on told() have hashed the same segments.
  const std::vector<integrity::Digest>& hashes() const { return hashes_; }
  /// Of what `told` is of, and more: 128 bits of a SHA-256.
  static integrity::Digest extend(const integrity::Digest& told, std::span<const std::byte> more);

 private:
  using Digest = integrity::Digest;

  enum class Receipt : std::uint8_t { kAltered, kFits, kFitsAndObjects };
  struct Delivery {
    ContentTag tag;
    bool shared;
    std::uint64_t number;                       // of deliveries before it
    std::optional<integrity::Digester> secret;  // of the own messages, if others relay them
    // Messages without a receipt yet, with the digests that their senders gave.
    std::vector<Outgoing> out;
    std::vector<Incoming> in;
    std::vector<SeededDigest> sent;
    std::vector<SeededDigest> told;
    std::vector<int> satisfied;  // those who got the own messages, and have not objected
    std::vector<int> objectors;  // at the first try: the other receivers, and maybe this rank
    Parcels digests;
    std::vector<std::byte> arrivals;  // [in + out] their contents mean nothing
    std::vector<Digest> receipts_out;
    std::vector<Digest> receipts_in;
  };

  std::uint64_t number_of(const Delivery& delivery, int sender) const;
  std::vector<Digest> digests(const Delivery& delivery,
                              std::span<const MessageReader::Message> messages) const;
  void take_digests(Delivery& delivery) const;
  void await_arrivals(Delivery& delivery);
  void post_digests(Delivery& delivery);
  std::vector<Outgoing> by_sender(const Delivery& delivery) const;
  void hash_disputed(const Delivery& delivery, std::span<const Outgoing> vectors);
  std::vector<bool> which_fit(const Delivery& delivery) const;
  void exchange_receipts(Delivery& delivery, int tries, const std::function<bool()>& objects);
  void settle(Delivery& delivery, const std::vector<bool>& arrived, const std::vector<bool>& fits);
  void hear(int sender, const ContentTag& tag, const Digest& digest, const void* data,
            std::size_t bytes);
  void warn(const Delivery& delivery, const std::vector<bool>& arrived) const;
  std::string describe_link(int from, int to) const;
  [[noreturn]] void throw_broken_link(int from, int to, const std::string& what) const;

  Subgroup& among_;
  const std::vector<Header>& headers_;
  const MessageReader& reader_;
  std::optional<integrity::Digester> digest_;  // none: at another level
  std::uint64_t deliveries_before_ = 0;
  std::deque<Delivery> deliveries_;  // those that are not verified
  std::vector<Digest> told_;
  std::vector<Digest> hashes_;
};

}  // namespace byzccl::collective
