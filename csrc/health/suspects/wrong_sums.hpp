// SPDX-License-Identifier: MIT
// The source of findings on a model's own reductions, whose results the core has checked.

#pragma once

#include <cstdint>

#include "csrc/health/findings.hpp"
#include "csrc/health/host.hpp"
#include "csrc/health/step.hpp"
#include "csrc/health/suspects/events.hpp"

namespace byzccl::health {

class Monitor;

class WrongSums {
 public:
  static constexpr const char* kName = "sums";

  /// Takes each step once. The monitor's metrics must include metrics(), because entries show them.
  Findings after_step(const Monitor& monitor, const Step& step);
  Metrics metrics() const;
  Counters counters() const;
  /// Takes the counters of all sources from a checkpoint, which may lack any of them.
  void resume(const Counters& counters);

 private:
  WrongResult wrong_result(const Monitor& monitor, std::int64_t step, const Report& report);

  std::int64_t wrong_ = 0;
  std::int64_t discarded_ = 0;
  /// A checkpoint does not keep this count, because a restart may have replaced the link.
  std::int64_t wrong_steps_ = 0;
  Events discarded_steps_;
  std::int64_t until_reminder_ = 0;
};

}  // namespace byzccl::health
