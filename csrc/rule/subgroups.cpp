// SPDX-License-Identifier: MIT

#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/subgroups.hpp>
#include <charconv>
#include <string>

#include "csrc/base/environment.hpp"

namespace byzccl {

int count_subgroups(int voters) {
  constexpr int kLeast = 3;  // Fewer cannot outvote a bad one.
  int most = voters <= kMaxVectors ? kMaxVectors : 64;
  if (const std::string text = environment_variable("BYZCCL_SUBGROUP_VOTERS"); !text.empty()) {
    const char* const end = text.data() + text.size();
    most = 0;
    const bool is_number = std::from_chars(text.data(), end, most).ptr == end;
    BYZCCL_CHECK(is_number && most >= kLeast && most <= kMaxVectors,
                 "the environment variable BYZCCL_SUBGROUP_VOTERS must be from ", kLeast, " to ",
                 kMaxVectors, ", got \"", text, "\"");
  }
  return std::max(1, std::min((voters - 1) / most + 1, voters / kLeast));
}

/// It runs back and forth through the rows without column 0, and returns through that column.
std::vector<int> SubgroupLayout::ring_order() const {
  std::vector<int> order;
  order.reserve(voters);
  for (int row = 0; row < rows(); ++row) {
    for (int k = 1; k < subgroups; ++k) {
      order.push_back(row * subgroups + (row % 2 == 0 ? k : subgroups - k));
    }
  }
  for (int voter = rows() * subgroups; voter < voters; ++voter) order.push_back(voter);
  for (int row = rows() - 1; row >= 0; --row) order.push_back(row * subgroups);
  return order;
}

SubgroupLayout subgroups_of(const CommunicatorOptions& options, int ranks) {
  if (options.parts < 1 || options.ranks_per_voter < 1) return {ranks};  // as with kRanksOfNode
  const int voters = ranks / options.parts / options.ranks_per_voter;
  return {voters, options.algorithm == Algorithm::kSketched ? count_subgroups(voters) : 1};
}

}  // namespace byzccl
