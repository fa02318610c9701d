// SPDX-License-Identifier: MIT
// Which ranks share a node. They vote as one under ranks_per_voter="node", and `sketched` adds
// their vectors before it crosses the network.

#pragma once

#include <string>
#include <vector>

namespace byzccl {

/// A word that is the same on all ranks of a node and on no others. It follows torchrun's
/// LOCAL_WORLD_SIZE, and otherwise the name of the host.
/// @param global_rank  in the whole job, of which a group may be a part
/// @throws InvalidArgument if LOCAL_WORLD_SIZE is not a positive number
std::string node_of(int global_rank);

/// The number of ranks on each node, from the node_of() each rank.
/// @throws InvalidArgument if the nodes differ in size, or their ranks are not consecutive
int ranks_of_each_node(const std::vector<std::string>& nodes);

}  // namespace byzccl
