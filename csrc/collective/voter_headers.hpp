// SPDX-License-Identifier: MIT
// Each rank of a voter sends the voter's header to its own counterparts, so echoes cannot show that
// a malicious voter has sent different ones. The ranks of every other voter therefore compare the
// headers that they have received. Otherwise they would expect different messages from each other.

#pragma once

#include <vector>

#include "csrc/collective/header.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/sha256.hpp"

namespace byzccl::collective {

/// After a PeerError the object must live until the transport has been aborted.
class VoterHeaders {
 public:
  /// @param members  the ranks of this rank's voter
  explicit VoterHeaders(Subgroup& members) : members_(members) {}

  /// Messages that were posted before stay in flight.
  /// @param headers  [voters] what this rank's counterparts have sent
  /// @throws ContradictionError that blames two ranks of a voter whose headers differ, or both ends
  ///     of a link that corrupts the comparison
  /// @throws PeerError
  void compare(const std::vector<Header>& headers);

 private:
  Subgroup& members_;
  std::vector<integrity::Sha256> hashes_;  // [members, voters + 1]; a row ends with its own hash
};

}  // namespace byzccl::collective
