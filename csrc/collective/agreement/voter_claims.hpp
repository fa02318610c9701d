// SPDX-License-Identifier: MIT
// Each rank of a voter speaks for the voter to its own counterparts, so these cannot see that a
// malicious voter tells other groups of counterparts something else. The ranks of every voter
// therefore compare what they have been told.

#pragma once

#include <span>
#include <string_view>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/sha256.hpp"

namespace byzccl::collective {

/// After a PeerError the object must live until the transport has been aborted.
class VoterClaims {
 public:
  /// @param members  the ranks of this rank's voter
  explicit VoterClaims(Subgroup& members) : members_(members) {}

  /// Messages that were posted before stay in flight.
  /// @param claims  [voters] the hash of what each of this rank's counterparts has sent
  /// @param what    such as "headers"
  /// @throws ContradictionError that blames two ranks of a voter whose claims differ, or both ends
  ///     of a link that corrupts the comparison
  /// @throws PeerError
  void compare(std::span<const integrity::Sha256> claims, std::string_view what);
  /// The same for headers [voters]. Ranks with different ones would expect different messages.
  void compare(const std::vector<Header>& headers);

 private:
  Subgroup& members_;
  std::vector<integrity::Sha256> hashes_;  // [members, voters + 1]; a row ends with its own hash
};

}  // namespace byzccl::collective
