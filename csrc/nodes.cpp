// SPDX-License-Identifier: MIT
#include <byzccl/nodes.hpp>

#include <unistd.h>

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <charconv>
#include <optional>
#include <set>
#include <string_view>

#include "csrc/environment.hpp"
#include "csrc/job_ranks.hpp"

namespace byzccl {
namespace {

std::optional<int> number_in(const char* variable, int least) {
  const std::string text = environment_variable(variable);
  if (text.empty()) return std::nullopt;
  int number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  BYZCCL_CHECK(error == std::errc() && end == text.data() + text.size() && number >= least,
               variable, " must be an integer of at least ", least, ", got \"", text.substr(0, 40),
               "\"");
  return number;
}

std::string host_name() {
  std::array<char, 256> name{};
  gethostname(name.data(), name.size() - 1);
  std::string word = name.data();
  std::replace_if(word.begin(), word.end(), [](char c) { return c <= ' ' || c > '~'; }, '?');
  return word;
}

}  // namespace

std::string node_of(int global_rank) {
  const std::optional<int> size = number_in("LOCAL_WORLD_SIZE", 1);
  if (!size) return "host:" + host_name();
  // torchrun numbers its nodes, which is right even if they differ in size.
  return concat("node:", number_in("GROUP_RANK", 0).value_or(global_rank / *size));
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
