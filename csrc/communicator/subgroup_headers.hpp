// SPDX-License-Identifier: MIT
// The headers that stand for several ranks if the voters are divided into subgroups. Each is a
// refusal if those ranks disagree or their votes are invalid, because no other rank can see that.
//
// Headers go to the ranks of a voter, then along its subgroup's column, and then along its row,
// which has a rank of every subgroup (byzccl/subgroups.hpp). Each subgroup decides from its own
// sketches, but all use the same seed, so that the sketches add up in the one check of the sum.
//
// Ranks may act alike only on what all of them know, which is that check and the results of
// verification. A suspect is known only to its subgroup, so it must change neither the monitor's
// record nor the schedule of checks.

#pragma once

#include <exception>
#include <vector>

#include "csrc/communicator/request.hpp"

namespace byzccl {

/// Like declare_for_voter(), for the ranks that hold the parts of one vector.
Declaration declare_for_parts(Declaration mine, const std::vector<collective::Header>& parts,
                              const collective::Agreement& inside);

/// The announcement of a whole subgroup. Its weight is the sum of its voters' capped weights, or
/// without weights the number of its ranks that participate.
/// @param has_ballot  whether these are the first headers of an exchange
Declaration declare_for_subgroup(Declaration mine, const std::vector<collective::Header>& voters,
                                 const collective::Agreement& inside, bool has_ballot);

/// Returns the InvalidArgument if the first headers of the subgroups allow no reduction, or null.
std::exception_ptr find_vote_error(const std::vector<collective::Header>& subgroups);

}  // namespace byzccl
