// SPDX-License-Identifier: MIT
// Runs fused all-reduces on PTX that lacks a barrier, a memory order or a wait, and reports the
// outcome.

#pragma once

#include <string>

#include "kernels/fused/launch_fused.hpp"

namespace byzccl::test {

/// A float32 all-reduce that three ranks with two blocks each run twice.
struct WeakenedCall {
  std::string kernel;  ///< a part of the name of the kernel to weaken
  std::string rule;
  kernels::FusedShape shape;
  bool has_nan = false;    ///< one rank sends only NaN
  bool rank_lags = false;  ///< one rank gets few turns
  unsigned seed = 0;       ///< added to PTX_SEED
};

enum class Verdict {
  kRight,
  kWrong,  ///< a result is wrong, or a peer wrote to a rank that had finished
  kRace,
  kFault,  ///< any other fault that the interpreter reports
  kHang,
  kNoSuchChange,
};

struct CallOutcome {
  Verdict verdict = Verdict::kRight;
  std::string said;  ///< the output on stderr

  bool is_reached() const { return said.starts_with("weakened: "); }
};

/// Runs the call in a child process, because a fault ends the process.
/// @param change  as in tests/emulators/ptx_on_cpu/weaken.hpp; empty: none
CallOutcome outcome_of(const WeakenedCall& call, const std::string& change);

}  // namespace byzccl::test
