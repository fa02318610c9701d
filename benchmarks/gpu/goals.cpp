// SPDX-License-Identifier: MIT
// The targets on H200-class GPUs. Except for the selection's, they apply from 25.6 million columns.

#include <set>
#include <string>

#include "benchmarks/gpu/steps.hpp"

namespace byzccl::bench {

void add_goal(State& state, const Case& which, double seconds) {
  static const std::set<std::string> kQuick{"krum", "multi_krum", "guarded_mean", "cge", "monna"};
  const std::string& step = which.step;
  const int n = which.n;
  if (step == "select" && n <= 64 && kQuick.contains(which.rule_name())) {
    constexpr double kMostSeconds = 20e-6;
    state.counters["goal_seconds"] = kMostSeconds;
    state.counters["met"] = seconds <= kMostSeconds ? 1 : 0;
  }
  if (which.d < 25'600'000 || which.dtype == DType::kFloat64) return;
  const auto at_least = [&](const std::string& counter, double bound) {
    state.counters["goal_" + counter] = bound;
    state.counters["met"] = state.counters.at(counter) >= bound ? 1 : 0;
  };
  const bool is_float32 = which.dtype == DType::kFloat32;
  if (step == "distances" && n <= 64) at_least("share", n <= 16 ? 0.85 : 0.60);
  if (step == "sketch") at_least("share", 0.8);
  if (step == "columns" && n <= 16 && is_float32) at_least("copy_share", 0.85);
  if (step == "columns" && n == 32) at_least("copy_share", 0.60);
  if (step == "aggregate" && which.rule_name() == "krum" && n == 16 && is_float32) {
    at_least("share", 1 / 1.15);
  }
}

}  // namespace byzccl::bench
