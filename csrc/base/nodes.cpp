// SPDX-License-Identifier: MIT
#include <byzccl/nodes.hpp>

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/launcher.hpp>
#include <optional>
#include <set>
#include <string_view>

#include "csrc/base/host_name.hpp"
#include "csrc/base/job_ranks.hpp"

namespace byzccl {

std::string node_of(int global_rank) {
  if (const std::optional<int> index = launched_node_index(global_rank))
    return concat("node:", *index);
  std::string name = slurm_node_name();
  if (name.empty()) name = host_name();
  std::ranges::replace_if(name, [](char c) { return c <= ' ' || c > '~'; }, '?');
  return "host:" + name;
}

int ranks_of_each_node(const std::vector<std::string>& nodes, const std::vector<int>& job_ranks) {
  const JobRanks in_job(job_ranks);
  constexpr std::string_view kAdvice = "; give ranks_per_voter as a number";
  std::set<std::string> seen;
  std::vector<std::pair<std::string, int>> sizes;
  for (int rank = 0; rank < std::ssize(nodes); ++rank) {
    if (rank == 0 || nodes[rank] != nodes[rank - 1]) {
      BYZCCL_CHECK(seen.insert(nodes[rank]).second,
                   "ranks_per_voter=\"node\" needs consecutive ranks on each node, but rank ",
                   in_job.of(rank), " is on ", nodes[rank], " again, after rank ",
                   in_job.of(rank - 1), " on ", nodes[rank - 1], "; launch the ranks node by node");
      sizes.emplace_back(nodes[rank], 0);
    }
    ++sizes.back().second;
  }
  const auto& [first, size] = sizes.front();
  for (const auto& [node, ranks] : sizes) {
    BYZCCL_CHECK(ranks == size, "ranks_per_voter=\"node\" needs nodes of one size, but ", first,
                 " has ", size, " ranks and ", node, " has ", ranks, kAdvice);
  }
  return size;
}

}  // namespace byzccl
