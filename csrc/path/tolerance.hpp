// SPDX-License-Identifier: MIT
// How many ranks may lie together about a peer. It takes one more to have that peer blamed alone.

#pragma once

#include <algorithm>
#include <atomic>
#include <byzccl/rule.hpp>
#include <cstdint>
#include <optional>

#include "csrc/path/path.hpp"

namespace byzccl {

/// Keeps the largest f of all rules so far. The f of the failed call would not do, because ranks
/// may fail in different calls, and the short exchanges between two steps have no f. One thread
/// adds the rules, and any thread may call f().
class Tolerance {
 public:
  void add(const Rule& rule) {
    add(rule.f);
    if (rule.before.scaling) add(rule.before.scaling->f);
    if (rule.before.nnm) add(rule.before.nnm->f);
  }

  /// The f of a group of `ranks`: at least 1, and otherwise less than half of its vectors. Until a
  /// rule has given an f, it is the largest such number. Without integrity checks it is 1, because
  /// ranks that lie can then do worse than accuse a peer.
  int f(const Path& path, int ranks) const {
    if (!path.is_checked()) return 1;
    const int most = std::max(1, (ranks / path.ranks_per_vector() - 1) / 2);
    const std::int64_t largest = largest_;
    return largest == 0 ? most : static_cast<int>(std::min<std::int64_t>(largest, most));
  }

 private:
  void add(std::optional<std::int64_t> f) {
    if (f) largest_ = std::max({largest_.load(), *f, std::int64_t{1}});
  }

  std::atomic<std::int64_t> largest_ = 0;  // It is 0 until a rule has given an f.
};

}  // namespace byzccl
