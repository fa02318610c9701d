// SPDX-License-Identifier: MIT
// Digests for messages that a bad rank has changed on purpose.

#pragma once

#include <byzccl/transport.hpp>
#include <cstdint>
#include <map>

#include "csrc/integrity/digest.hpp"
#include "support/ranks.hpp"

namespace byzccl::test {

/// That goes into the digests of a rank's messages, as the rank's header has it.
std::uint64_t nonce_of(const void* header);

class FittingDigests {
 public:
  /// @param parts  as CommunicatorOptions::parts
  FittingDigests(int rank, int ranks, std::int64_t step, int parts = 1)
      : rank_(rank), ranks_(ranks), parts_(parts), seed_(static_cast<std::uint64_t>(step)) {}

  /// Before all else: the rank's own.
  void take_nonce(std::uint64_t nonce) { nonce_ = nonce; }
  /// The rank sends `lie` to `peer` in place of `truth`.
  void add(int peer, Content content, const Bytes& truth, const Bytes& lie);
  /// Changes a message of the channel of digests to `peer`, if it is the digest of the truth.
  void fit(int peer, Bytes& message);

 private:
  struct Told {
    Content content = Content::kOwn;
    Bytes truth;
    Bytes lie;
  };

  const int rank_;
  const int ranks_;
  const int parts_;
  const std::uint64_t seed_;  // of digests that come without one
  std::uint64_t nonce_ = 0;
  std::map<int, Told> told_;  // by peer, since the last digest
};

}  // namespace byzccl::test
