// SPDX-License-Identifier: MIT
// Turns the outcomes of the vote on replicas (torch_ext/csrc/replicas/vote.hpp) into findings.

#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/confirmation.hpp"
#include "csrc/health/inspections/inspection.hpp"

namespace byzccl::health {

inline constexpr const char* kUncomparedTensors =
    "damage to stored tensors that are compared with no replica, such as shards and buffers";
/// A replica is repaired within so many steps after the result of a check has arrived.
inline constexpr std::int64_t kStepsUntilRepair = 8;

/// Reports each difference once while it lasts, and the outcome of each repair. It is the same on
/// all ranks.
///
/// The first check that finds a repaired replica equal logs "repair-held". Damage in a check after
/// the repair may be another fault, and gets another repair. The third time in a row is damage.
/// Only a check after further training ends such a series, so the second look of check_model() does
/// not.
class ReplicaFindings {
 public:
  struct Check {
    std::int64_t step = 0;
    bool can_repair = false;
    bool is_final = false;  ///< whether a damaged replica has no further chance of a repair
  };

  /// Ask it before accept(), except in check_model().
  Confirmation& confirmation() { return confirmation_; }
  const Confirmation& confirmation() const { return confirmation_; }
  /// The last finding is Passed or Failed.
  Findings accept(const Monitor& monitor, const Check& check, const ReplicaOutcome& outcome);
  /// The number of replicas that the last check has found damaged.
  std::int64_t damaged_replicas() const { return std::ssize(damaged_since_); }

 private:
  /// The repairs of one replica since it has last trained and stayed equal to the others.
  struct Repairs {
    int count = 0;
    std::int64_t announced = 0;  ///< the step of the check that has led to the last one
    std::int64_t last_seen = 0;  ///< that of the last check that has found the damage
    bool lacks_outcome = false;
  };
  enum class Repair : std::uint8_t { kKnown, kNew, kInVain };

  Repair note_repair(const Monitor& monitor, const Check& check, int rank);
  Findings conclude_repairs(const Monitor& monitor, std::int64_t step);

  Confirmation confirmation_;
  std::set<std::pair<Difference::Kind, int>> lasting_;  // the last check's kinds with their ranks
  std::set<int> rounded_;
  // By rank: the first of the checks in a row that have found its replica damaged.
  std::map<int, std::int64_t> damaged_since_;
  std::map<int, Repairs> repairs_;  // by rank
  int resumptions_ = 0;             // as in Record
};

}  // namespace byzccl::health
