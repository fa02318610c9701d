// SPDX-License-Identifier: MIT
// Finds which ranks share a node (a host, not the class Node). They vote as one under
// ranks_per_voter="node", and `sketched` sums their vectors before it crosses the network.

#pragma once

#include <string>
#include <vector>

namespace byzccl {

/// Returns a string that identifies the rank's node. It is derived from torchrun's LOCAL_WORLD_SIZE
/// if that is set, and otherwise from Slurm's name for the node or the host name.
/// @param global_rank  the rank in the whole job, of which a group may be a part
/// @throws InvalidArgument if LOCAL_WORLD_SIZE is not a positive number
std::string node_of(int global_rank);

/// Returns the number of ranks per node, given each rank's result of node_of().
/// @param job_ranks  as in CommunicatorOptions
/// @throws InvalidArgument if the nodes differ in size, or their ranks are not consecutive
int ranks_of_each_node(const std::vector<std::string>& nodes,
                       const std::vector<int>& job_ranks = {});

}  // namespace byzccl
