// SPDX-License-Identifier: MIT
// The source that looks for damage ahead of the next check, while gradients are zero, huge or NaN.
//
// Healthy jobs have such steps too, so each rank first reads only its own tensors. One that finds
// damage says so in the store, where the others read it two steps later.

#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/damage.hpp"
#include "csrc/health/step.hpp"

namespace byzccl::health {

class Stalls {
 public:
  static constexpr const char* kName = "stalls";
  /// A stall is sought in the last step of each period, and confirmed in the next step.
  static constexpr std::int64_t kPeriod = 4;

  /// What the training loop does for it. Only `search` is required.
  struct Loop {
    /// Returns FiniteValues::search(), or nothing if the device cannot be awaited now, or after an
    /// error, which the next check reports.
    std::function<std::optional<Damage>()> search;
    /// Returns whether gradients may be NaN although their reductions do not fail.
    std::function<bool()> has_non_finite = {};
    /// If the job has checks and repairs replicas, it makes the next step a check and returns true.
    std::function<bool()> check_now = {};
    /// For a job whose steps have no reports: returns whether this rank's gradients were zero or
    /// not finite in the step before.
    std::function<bool()> is_stalled_alone = {};
    /// For such a job: returns whether all ranks have called it with this key of the store.
    std::function<bool(const std::string& key)> have_all_looked = {};
  };

  Findings after_step(const Monitor& monitor, const Step& step, const Loop& loop);
  /// No check can follow while a GradScaler skips the updates. So a first look warns and posts what
  /// it finds, and in the final one all ranks take that as damage.
  Findings look_now(const Monitor& monitor, std::int64_t step, const Loop& loop, bool is_final);
  /// Call it when the monitor resumes.
  void resume() { *this = {}; }

 private:
  std::string key(const Monitor& monitor) const;
  Findings conclude(const Monitor& monitor, std::int64_t step, const Loop& loop);
  Findings warn(const Monitor& monitor, std::int64_t step, int rank, const Damage& damage);

  std::uint64_t periods_ = 0;  // the length of the stall; the looks become rare as it grows
  bool was_stalled_ = false;
  bool was_huge_ = false;  // in this period
  bool has_baseline_ = false;
  bool has_warned_ = false;
  std::optional<std::int64_t> looked_at_;
  std::optional<Damage> own_;  // what this rank has found then
};

}  // namespace byzccl::health
