// SPDX-License-Identifier: MIT
// What all ranks learn from the vote on replicas (torch_ext/csrc/replicas/vote.hpp). Its size does
// not grow with the job, and it lists no ranks if the replicas are equal.

#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// For each parameter that differs, whether it does so beyond rounding.
using Unequal = std::map<std::string, bool>;

inline bool is_beyond_rounding(const Unequal& unequal) {
  return std::ranges::any_of(unequal, [](const auto& each) { return each.second; });
}

/// In JSON it is an array of its members, with the name of the kind.
struct Difference {
  enum class Kind : std::uint8_t {
    kDamaged,   ///< A replica differs from the majority, and may be overwritten.
    kDiffers,   ///< The same, but the program may have caused that.
    kTie,       ///< There is no majority.
    kRounding,  ///< The difference is within rounding.
  };

  Kind kind = Kind::kDamaged;
  /// The ranks with equal values. Unless there is no majority, the first has only the odd one.
  std::vector<std::vector<int>> groups;
  std::string place;
};
void to_json(Json& json, const Difference& difference);
void from_json(const Json& json, Difference& difference);

/// Parameters appear by keys that are the same on their replicas.
struct ReplicaOutcome {
  using Wanted = std::vector<std::pair<int, std::vector<std::string>>>;

  std::vector<Difference> findings = {};
  /// Each has some ranks with the right values, and the parameters that other ranks get.
  std::vector<std::pair<std::vector<int>, Wanted>> repairs = {};
  Unequal unequal = {};
  std::set<std::string> split = {};  ///< No majority agrees on these.
  /// The state that differs although its parameter is equal, and "" for master weights that are
  /// each rank's own.
  std::map<std::string, std::set<std::string>> own_state = {};
  /// It tells the store's keys of this check from those of any other, also of an earlier run.
  std::string nonce = {};
  bool is_partial = false;  ///< whether some rank holds tensors that are compared with no replica
  /// Whether a damaged replica is to get several parameters, and at least half of those compared.
  bool is_broad = false;
  bool is_in_pass = false;  ///< whether the parameters were read in a pass that an update follows
  /// The names of the parameters that have changed, and have stayed equal on no two ranks.
  std::set<std::string> alone = {};
  std::int64_t groups = 0;  ///< the number of different sets of ranks that were compared
  std::int64_t ranks = 0;   ///< the number of ranks in those

  bool has(Difference::Kind kind) const {
    return std::ranges::contains(findings, kind, &Difference::kind);
  }
};
BYZCCL_JSON_FIELDS(ReplicaOutcome, findings, repairs, unequal, split, own_state, nonce, is_partial,
                   is_broad, is_in_pass, alone, groups, ranks)

}  // namespace byzccl::health
