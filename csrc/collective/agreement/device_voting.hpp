// SPDX-License-Identifier: MIT
// The weights of planned calls on a device. They may change in every step, so they are not part of
// a plan: they travel between the devices, and no host learns the others' before it reads the
// report.

#pragma once

#include <map>
#include <memory>
#include <string>
#include <tuple>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/pipeline/votes.hpp"

namespace byzccl::collective {

/// The weight that a rank gives to the other devices; 0 if it does not participate.
inline double weight_of(const Vote& vote) { return vote.counts() ? vote.weight.value_or(1) : 0; }

/// Whether the devices can count the votes of an exchange that begins with these headers.
bool can_vote_on_device(const std::vector<Header>& headers);

/// After a PeerError the object must live until the transport has been aborted.
class DeviceVoting {
 public:
  DeviceVoting(Subgroup& everybody, Device& device, PlannedDevice& planned)
      : everybody_(everybody), device_(device), planned_(planned) {}

  /// Enqueues the count of all ranks' weights, and returns the votes of the voters.
  /// @param weights  CheckTable::weights. If it is null, the weights take a sum of their own
  /// @param is_weighted  false if no rank has given a weight
  /// @throws PeerError
  Votes exchange(const Rule& rule, const Ballot& ballot, std::shared_ptr<void> weights,
                 bool is_weighted);
  /// The votes of the last exchange() among the ranks of this rank's voter.
  Votes of_members(double weight_cap);

 private:
  PlansByCount plans_of(const Rule& rule, int most, int ignored, bool lowers_f = false);

  Subgroup& everybody_;
  Device& device_;
  PlannedDevice& planned_;
  std::shared_ptr<void> weights_;  // [ranks] float64
  std::map<std::tuple<std::string, int, int, bool>, PlansByCount>
      plans_;  // by plans_of()'s arguments
};

}  // namespace byzccl::collective
