// SPDX-License-Identifier: MIT
// Runs fused all-reduces on PTX that lacks a barrier, a memory order or a wait, and reports the
// outcome.

#pragma once

#include <string>

#include "kernels/fused/launch_fused.hpp"

namespace byzccl::test {

/// Three ranks of two blocks make it twice, on vectors of float32.
struct WeakenedCall {
  std::string kernel;  ///< a part of the name of the one to weaken
  std::string rule;
  kernels::FusedShape shape;
  bool has_nan = false;    ///< one rank sends nothing else
  bool rank_lags = false;  ///< one rank gets few turns
  unsigned seed = 0;       ///< is added to PTX_SEED
};

enum class Verdict {
  kRight,
  kWrong,  ///< a result is, or a peer wrote to a rank that had ended
  kRace,
  kFault,  ///< any other that the interpreter tells of
  kHang,
  kNoSuchChange,
};

struct CallOutcome {
  Verdict verdict = Verdict::kRight;
  std::string said;  ///< on stderr

  bool is_reached() const { return said.starts_with("weakened: "); }
};

/// In a process of its own, as a fault ends it.
/// @param change  as tests/emulators/ptx_on_cpu/weaken.hpp has it; empty: none
CallOutcome outcome_of(const WeakenedCall& call, const std::string& change);

}  // namespace byzccl::test
