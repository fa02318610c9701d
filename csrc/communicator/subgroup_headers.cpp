// SPDX-License-Identifier: MIT
#include "csrc/communicator/subgroup_headers.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <numeric>
#include <utility>

namespace byzccl {
using collective::Header;

namespace {

/// Without weights, the header of a voter has the number of its ranks that participate.
double total_weight(const Votes& votes, const std::vector<Header>& voters) {
  if (!votes.weights.empty()) {
    return std::accumulate(votes.weights.begin(), votes.weights.end(), 0.0) * votes.median;
  }
  double ranks = 0;
  for (const int voter : votes.voters) {
    ranks += std::max(1.0, std::bit_cast<double>(voters[voter].weight));
  }
  return ranks;
}

}  // namespace

Declaration declare_for_parts(Declaration mine, const std::vector<Header>& parts,
                              const collective::Agreement& inside) {
  mine.header.more_parts = 0;
  return declare_for_all(std::move(mine), inside, [&](Header& header) {
    collective::votes_of(parts);  // It throws if they differ.
    header.zero = std::ranges::all_of(parts, &Header::zero) ? 1 : 0;
  });
}

Declaration declare_for_subgroup(Declaration mine, const std::vector<Header>& voters,
                                 const collective::Agreement& inside, bool has_ballot) {
  return declare_for_all(std::move(mine), inside, [&](Header& header) {
    header.nonce = voters.front().nonce;
    if (!has_ballot) return;
    const Votes votes =
        count_votes(collective::votes_of(voters), collective::weight_cap_of(header));
    const double weight = total_weight(votes, voters);
    BYZCCL_CHECK(std::isfinite(weight), "the weights of a subgroup must have a finite sum");
    header.abstains = votes.voters.empty() ? 1 : 0;
    header.weighs = votes.weights.empty() ? 0 : 1;
    header.weight = std::bit_cast<std::uint64_t>(weight);
  });
}

std::exception_ptr find_vote_error(const std::vector<Header>& subgroups) {
  const auto participating = std::ranges::count(subgroups, 0, &Header::abstains);
  const auto weighted = std::ranges::count(subgroups, 1, &Header::weighs);
  if (participating > 0 && (weighted == 0 || weighted == participating)) return nullptr;
  return std::make_exception_ptr(InvalidArgument(
      participating == 0 ? "no vector participates"
                         : "either all vectors that participate have a weight, or none"));
}

}  // namespace byzccl
