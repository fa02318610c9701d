// SPDX-License-Identifier: MIT
// Runs the fused kernels' PTX without one of its barriers, flags or waits. The interpreter must
// report a fault, or the result must be wrong. These are samples; weakening_sweep.cpp tries all.

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <sstream>
#include <string>

#include "ptx_on_cpu/weaken.hpp"
#include "ptx_on_cpu/weakened_call.hpp"
#include "support/catch.hpp"

namespace byzccl::test {
namespace {

using kernels::FusedShape;

/// For each kind of change, tries one instruction after another until three changes are detected.
void weaken(const WeakenedCall& call) {
  CAPTURE(call.kernel, static_cast<int>(call.shape));
  const CallOutcome unchanged = outcome_of(call, "");
  CAPTURE(unchanged.said);
  REQUIRE(unchanged.verdict == Verdict::kRight);
  for (const char* kind : ptx_on_cpu::kChanges) {
    CAPTURE(kind);
    for (int number = 0, noticed = 0; noticed < 3; ++number) {
      const CallOutcome outcome = outcome_of(call, concat(kind, " ", number));
      REQUIRE(outcome.verdict != Verdict::kNoSuchChange);
      noticed += outcome.is_reached() && outcome.verdict != Verdict::kRight;
    }
  }
}

/// The instruction count of each launch, including waits, in order of completion.
std::string schedule_of(const char* seed, bool rank_lags = false) {
  const std::string file = "weakened_kernels_test.counts";
  std::filesystem::remove(file);
  setenv("PTX_COUNTS", file.c_str(), 1);
  setenv("PTX_SEED", seed, 1);
  const CallOutcome outcome = outcome_of(
      {.kernel = "", .rule = "median", .shape = FusedShape::kRing, .rank_lags = rank_lags}, "");
  for (const char* name : {"PTX_COUNTS", "PTX_SEED"}) unsetenv(name);
  REQUIRE(outcome.verdict == Verdict::kRight);
  std::ostringstream counts;
  counts << std::ifstream(file).rdbuf();
  std::filesystem::remove(file);
  return counts.str();
}

TEST_CASE("the seed decides in which order ranks run") {
  const std::string first = schedule_of("5");
  CHECK(schedule_of("5") == first);
  CHECK(schedule_of("6") != first);
  CHECK(schedule_of("5", true) != first);
}

TEST_CASE("a fused kernel that has lost a barrier, an order or a wait is found out") {
  weaken({"fused_sum", "krum(f=0)", FusedShape::kOneShot});
  weaken({"fused_sum", "krum(f=0)", FusedShape::kRing});
  weaken({"fused_columns", "median", FusedShape::kSharded});
}

}  // namespace
}  // namespace byzccl::test
