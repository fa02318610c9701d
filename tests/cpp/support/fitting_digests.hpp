// SPDX-License-Identifier: MIT
// Forges matching checksums for messages that a malicious rank has changed.

#pragma once

#include <byzccl/transport.hpp>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <span>

#include "csrc/integrity/digest.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::test {

/// Reads the nonce from a rank's header. The checksums of the rank's messages cover it.
std::uint64_t nonce_of(const void* header);

class FittingDigests {
 public:
  /// @param parts  as CommunicatorOptions::parts
  FittingDigests(int rank, int ranks, std::int64_t step, int parts = 1)
      : rank_(rank), ranks_(ranks), parts_(parts), seed_(static_cast<std::uint64_t>(step)) {}

  /// Sets the rank's own nonce. Call this first.
  void take_nonce(std::uint64_t nonce) { nonce_ = nonce; }
  /// Records that the rank sends `lie` to `peer` instead of `truth`. If that completes a sealed
  /// row, the lie gets a matching seal.
  void add(int peer, Content content, const Bytes& truth, Bytes& lie);
  /// If `truth` ends with its own seal, gives `lie` a matching one.
  void reseal(int peer, const Bytes& truth, Bytes& lie) const;
  /// If `message`, which goes to `peer` on the checksum channel, is the checksum of the true bytes,
  /// replaces it with that of the false ones.
  void fit(int peer, Bytes& message);

 private:
  struct Told {
    Content content = Content::kOwn;
    Bytes truth;
    Bytes lie;
  };

  /// Returns the digest of `lie` under the number that gives `truth` the digest `of_truth`.
  std::optional<integrity::Digest> forge(int peer, std::uint64_t seed,
                                         const integrity::Digest& of_truth,
                                         std::span<const std::byte> truth,
                                         std::span<const std::byte> lie) const;

  const int rank_;
  const int ranks_;
  const int parts_;
  const std::uint64_t seed_;  // for checksums that are sent without a seed
  std::uint64_t nonce_ = 0;
  std::map<int, Told> told_;  // by peer, since the last checksum
};

/// Returns the script of a malicious rank that applies `change` to its payload messages in step 0,
/// and gives them the checksums of the bytes that it actually sent.
Script fitting_lies(std::function<void(Message&)> change, int parts = 1);
/// The same for its messages on the checksum channel, of which those with a seal get a new one.
Script sealed_lies(std::function<void(Message&)> change);

}  // namespace byzccl::test
