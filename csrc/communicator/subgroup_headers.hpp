// SPDX-License-Identifier: MIT
// The headers that stand for several ranks if the voters are divided into subgroups. Each is a
// refusal if those ranks disagree or their votes are invalid, because no other rank can see that.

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
