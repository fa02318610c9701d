// SPDX-License-Identifier: MIT
// The warnings of gradients that are not finite. Each rank sees those for itself, so the ranks
// claim a warning in the store.

#pragma once

#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/inspection.hpp"
#include "csrc/health/step.hpp"

namespace byzccl::health {

/// Warns of the updates that an update guard has counted. Most of them strike all ranks, so only
/// the first to claim a count logs it.
class GuardNotices {
 public:
  static constexpr const char* kName = "update guard";

  explicit GuardNotices(bool enforces) : enforces_(enforces) {}

  void note_step(const Monitor& monitor, const Step& step);
  /// Call it once in each step. @param non_finite  as in GuardCounts
  Findings take(const Monitor& monitor, std::int64_t non_finite) {
    return notices(monitor, non_finite, /*may_delay=*/true);
  }
  /// Returns what it has held back.
  Findings before_close(const Monitor& monitor, std::int64_t non_finite);

 private:
  struct Waiting {
    int steps = 0;
    Notice notice;
  };

  Findings notices(const Monitor& monitor, std::int64_t non_finite, bool may_delay);

  bool enforces_;
  std::int64_t reported_ = 0;
  std::vector<Waiting> waiting_;
  std::int64_t last_step_ = 0;
  bool has_last_failed_ = false;
};

/// Names the parameters whose gradients stay non-finite. A rank knows only its own shards and
/// experts, so the first to claim a name warns of it.
class LastingNotices {
 public:
  static constexpr const char* kName = "lasting gradients";
  /// Numbers that identify parameters in this process, such as their addresses.
  using Ids = std::set<std::uintptr_t>;
  /// Returns the names of those that are known, in the order of the model.
  using NamesOf = std::function<std::vector<std::string>(const Ids&)>;

  explicit LastingNotices(bool enforces) : enforces_(enforces) {}

  /// Takes the result of NonFiniteGradients::end_update().
  /// @param isolates  whether the other gradients are reduced without these
  void note(const Ids& parameters, bool isolates);
  Findings after_step(const Monitor& monitor, std::int64_t step, const NamesOf& names_of);

 private:
  bool enforces_;
  bool isolates_ = false;
  Ids new_;
  int waited_ = 0;
};

}  // namespace byzccl::health
