// SPDX-License-Identifier: MIT
// What a search for NaN, infinity and absurd values finds, and what follows from the searches of
// all ranks. torch_ext/csrc/replicas/finite_values.hpp reads the tensors.

#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/inspection.hpp"
#include "csrc/health/inspections/shard_masks.hpp"

namespace byzccl::health {

inline constexpr const char* kHugeConstants =
    "huge values that the program may have set, as in masks";

/// What one rank has found in its tensors.
struct Damage {
  /// Where it is, in the order of its gravity.
  enum class Place : std::uint8_t {
    kMask,     ///< There is only -inf, which the program may have written.
    kBuffer,   ///< The next broadcast of the buffers may overwrite it.
    kTrained,  ///< A repair of the replica would overwrite it.
    /// No replica has it, or none is compared, as with ZeRO's state and frozen parameters.
    kUncompared,
  };

  std::string tensors;
  Place place = Place::kTrained;
  double size = 0;  ///< the largest value of the first tensor, if that is finite and has jumped
  /// Whether the job trains that tensor, as it does parameters, their state and running statistics.
  /// A healthy program may write anything to the others, such as 0 / 0 to a buffer of metrics.
  bool is_trained = true;
  /// Whether it is in a copy of the model, such as a moving average. No repair reaches that.
  bool is_of_copy = false;

  /// Whether it can count as lasting, and so stop the job.
  bool can_last(const Monitor& monitor) const;
  bool is_grave() const { return place >= Place::kTrained; }
  /// Whether it spoils a checkpoint, which has the buffers of the lowest rank.
  bool is_ruin(bool is_on_lowest) const {
    return is_grave() || (place == Place::kBuffer && is_on_lowest);
  }
  /// @param prospect  the case of the message
  Notice notice(std::int64_t step, const std::string& who,
                const std::string& prospect = "lasting") const;
  /// Reports what this rank has found alone at the end of the job, if that spoils a checkpoint.
  void report_last(Monitor& monitor, std::int64_t step) const;
};
BYZCCL_JSON_FIELDS(Damage, tensors, place, size, is_trained, is_of_copy)

/// The result of one rank's search.
struct ValueSearch {
  /// Damage in a shard, unless the other shards show that it is a part of a mask.
  struct Doubt {
    Damage damage;
    Extreme extreme;
    /// Whether the value looks like a flipped bit, and like no number that a program chooses.
    bool is_likely = false;
  };

  /// What a rank tells the others. Its size does not grow with the damage that is certain.
  struct Report {
    std::optional<Damage> worst;  ///< of `damages`
    std::size_t count = 0;        ///< of those
    std::vector<Doubt> doubts;
    std::vector<Extreme> extremes;
    std::set<std::string> gaps;
    bool has_read = false;
  };

  std::vector<Damage> damages = {};
  std::vector<Doubt> doubts = {};
  std::vector<Extreme> extremes = {};
  std::set<std::string> gaps = {};  ///< what is not covered
  bool has_read = false;

  Report report() const;
  /// Returns the damage that needs no look at other shards.
  std::optional<Damage> alone() const;
};
BYZCCL_JSON_FIELDS(ValueSearch::Doubt, damage, extreme)
BYZCCL_JSON_FIELDS(ValueSearch::Report, worst, count, doubts, extremes, gaps, has_read)

/// Judges the reports of ValueSearch. It is the same on all ranks.
class DamageJudge {
 public:
  struct Merged {
    std::vector<int> ranks;       ///< those with damage, the gravest first
    std::optional<Damage> worst;  ///< that of the first of them
    std::set<std::string> gaps;
    bool has_read = false;
    std::set<Extreme> masks;  ///< the huge values that other shards have shown to be parts of masks
  };

  static Merged merge(const ByRank<ValueSearch::Report>& reports);
  /// Judges a merge() after which no repair or broadcast can save the model.
  static Findings ruin(const Monitor& monitor, std::int64_t step, const Merged& merged);

  /// @param repairs        whether a replica that differs from the majority is repaired
  /// @param knows_modules  returns whether the model is known; by default it is
  Findings judge(const Monitor& monitor, std::int64_t step, const Merged& merged, bool repairs,
                 const std::function<bool()>& knows_modules = {});

 private:
  std::map<int, std::int64_t> since_;  // the first of the checks in a row with damage on a rank
  bool could_last_ = true;             // that damage
  std::optional<std::int64_t> first_check_;
};
BYZCCL_JSON_FIELDS(DamageJudge::Merged, ranks, worst, gaps, has_read, masks)

}  // namespace byzccl::health
