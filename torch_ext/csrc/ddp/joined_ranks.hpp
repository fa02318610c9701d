// SPDX-License-Identifier: MIT
// Leaves the ranks that have run out of data under DDP's Join out of a step.

#pragma once

#include <byzccl/options.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// Changes the rule and the ballot of a step, and returns the factor for its result.
///
/// The rule gets the largest f for which enough voters are left. If there is none, guarded_mean
/// takes its place. Nothing changes if no rank has joined, or if no other would vote.
/// @param is_planned  whether the devices launch without asking who participates
double leave_out_joined(const JoinedRanks& ranks, const Communicator& communicator, bool is_planned,
                        Rule& rule, Ballot& ballot);

}  // namespace byzccl::torch
