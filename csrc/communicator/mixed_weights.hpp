// SPDX-License-Identifier: MIT
// What a reduction does if only some ranks give a weight (docs/rules.md, section 6).

#pragma once

#include <algorithm>
#include <bit>
#include <iterator>
#include <vector>

#include "csrc/collective/agreement/header.hpp"

namespace byzccl {

/// The participating senders of some headers, as ascending indices.
struct MixedWeights {
  std::vector<int> weighted;
  std::vector<int> unweighted;

  /// @param ignored  the vectors that do not participate, whatever their headers say; ascending
  explicit MixedWeights(const std::vector<collective::Header>& headers,
                        const std::vector<int>& ignored = {}) {
    const std::vector<Vote> votes = collective::own_votes_of(headers);
    const int parts = headers.front().more_parts + 1;
    for (int i = 0; i < std::ssize(votes); ++i) {
      if (!votes[i].counts() || std::ranges::binary_search(ignored, i / parts)) continue;
      (votes[i].weight ? weighted : unweighted).push_back(i);
    }
  }

  bool are_mixed() const { return !weighted.empty() && !unweighted.empty(); }
  bool have_majority() const { return weighted.size() != unweighted.size(); }
  bool most_have_weights() const { return weighted.size() > unweighted.size(); }
  const std::vector<int>& minority() const { return most_have_weights() ? unweighted : weighted; }

  /// Returns the headers with a weight for all participants if most have one, and else for none.
  /// A missing weight is that of the vector's other parts, or else the lower median, so that a rank
  /// gains nothing by omitting its own.
  std::vector<collective::Header> follow_majority(std::vector<collective::Header> headers) const {
    if (!most_have_weights()) {
      for (const int i : weighted) headers[i].weighs = 0;
      return headers;
    }
    std::vector<int> sorted = weighted;
    std::ranges::sort(sorted, {}, [&](int i) { return std::bit_cast<double>(headers[i].weight); });
    const int median = sorted[(sorted.size() - 1) / 2];
    const int parts = headers.front().more_parts + 1;
    for (const int i : unweighted) {
      const auto part = std::ranges::find(weighted, i / parts, [&](int k) { return k / parts; });
      headers[i].weighs = 1;
      headers[i].weight = headers[part != weighted.end() ? *part : median].weight;
    }
    return headers;
  }
};

/// The votes of the ranks of one voter. With integrity checks they follow their majority, and have
/// no weights in a tie, which one of two ranks can cause.
inline std::vector<Vote> votes_of_members(const std::vector<collective::Header>& members) {
  if (members.front().integrity == Integrity::kNone) return collective::own_votes_of(members);
  return collective::own_votes_of(MixedWeights(members).follow_majority(members));
}

}  // namespace byzccl
