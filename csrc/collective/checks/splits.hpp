// SPDX-License-Identifier: MIT
// Finds the suspects when ranks hold different copies of data that should be identical.

#pragma once

#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "csrc/base/job_ranks.hpp"
#include "csrc/integrity/digest.hpp"

namespace byzccl::collective {

/// Data that should be identical on all ranks.
struct Held {
  static constexpr int kNobody = -1;

  std::string name;
  int sender = kNobody;  ///< the rank that sent it to all; kNobody if each rank computed it
  std::vector<integrity::Digest> by_rank;  ///< the digest of each rank's copy
  /// [ranks] each copy's source, as a communicator rank; empty if `sender` sent all.
  std::vector<int> sent_by = {};
};

struct Split {
  std::vector<int> suspects;  ///< ascending; at least one of them lied or corrupted data
  std::string text;
};

/// Returns the split with the fewest suspects, or the first of several such splits.
///
/// A rank cannot make another rank a suspect without becoming one itself.
///
/// @param f       a sender is the only suspect if more than f ranks hold other data than it does
/// @param number  maps a rank to its rank in the communicator
std::optional<Split> find_split(std::span<const Held> all, int f,
                                const std::function<int(int rank)>& number,
                                const JobRanks& job_ranks = {});

}  // namespace byzccl::collective
