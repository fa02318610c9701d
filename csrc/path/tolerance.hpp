// SPDX-License-Identifier: MIT
// How many ranks may lie together about a peer. It takes one more to have that peer blamed alone.

#pragma once

#include <algorithm>
#include <byzccl/rule.hpp>
#include <cstdint>
#include <optional>

#include "csrc/path/path.hpp"

namespace byzccl {

/// Keeps the largest f of all rules so far. The f of the failed call would not do, because ranks
/// may fail in different calls, and the short exchanges between two steps have no f.
class Tolerance {
 public:
  void add(const Rule& rule) {
    largest_ = std::max(largest_, rule.f);
    if (rule.before.scaling) largest_ = std::max(largest_, rule.before.scaling->f);
    if (rule.before.nnm) largest_ = std::max(largest_, rule.before.nnm->f);
  }

  /// The f of a group of `ranks`: at least 1, and otherwise less than half of its vectors. Until a
  /// rule has given an f, it is the largest such number. Without integrity checks it is 1, because
  /// ranks that lie can then do worse than accuse a peer.
  int f(const Path& path, int ranks) const {
    if (!path.is_checked()) return 1;
    const int most = std::max(1, (ranks / path.ranks_per_vector() - 1) / 2);
    return static_cast<int>(std::clamp<std::int64_t>(largest_.value_or(most), 1, most));
  }

 private:
  std::optional<std::int64_t> largest_;
};

}  // namespace byzccl
