// SPDX-License-Identifier: MIT
// The PTX of the fused kernels without one of its barriers, flags or waits: the interpreter tells
// of a fault, the call ends in one, or the result is wrong.

#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include <byzccl/aggregate.hpp>
#include <byzccl/cuda.hpp>
#include <chrono>
#include <cstdlib>
#include <deque>
#include <filesystem>
#include <fstream>
#include <iostream>
#include <limits>
#include <map>
#include <sstream>
#include <stdexcept>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "tests/cuda/support/fused_ranks.hpp"

namespace byzccl {
namespace {

using kernels::FusedShape;
using test::Row;

constexpr int kRanks = 3;
constexpr std::int64_t kColumns = 6 * 1024 + 5;  // several strips for each block

struct Call {
  std::string kernel;
  Rule rule;
  FusedShape shape;
};

/// Two all-reduces in a row, of other vectors: whether both have the right bits on every rank.
/// A kernel on each rank's stream writes its vector, so a peer must not read that too early.
bool is_right(const Call& call, std::chrono::milliseconds limit) {
  const test::FusedRanks ranks(kRanks);
  std::vector<Row> want;
  std::deque<test::DeviceRow> sources;  // [runs, ranks]
  std::deque<test::FusedRun> runs;
  for (const std::uint64_t seed : {1, 2}) {
    const auto rows = test::random_stack(kRanks, kColumns, DType::kFloat32, seed);
    want.emplace_back(kColumns, DType::kFloat32);
    aggregate(test::pointers(rows), kColumns, DType::kFloat32, call.rule, want.back().data());
    for (const Row& row : rows) sources.emplace_back(row, ranks.stream(0));
    runs.emplace_back(ranks, test::random_stack(kRanks, kColumns, DType::kFloat32, seed + 2),
                      kColumns, DType::kFloat32, call.rule,
                      test::FusedSetting{
                          .shape = call.shape, .most_blocks = 2, .in_place = true, .limit = limit});
  }
  auto source = sources.begin();
  for (const test::FusedRun& run : runs) {
    for (int rank = 0; rank < kRanks; ++rank) {
      const void* const x[] = {source++->data()};
      cuda::aggregate(x, kColumns, DType::kFloat32, Rule::parse("mean"),
                      run.calls()[rank].out[rank], ranks.stream(rank));
      run.enqueue(rank);
    }
  }
  bool right = true;
  for (int rank = 0; rank < kRanks; ++rank) {
    for (std::size_t k = 0; k < runs.size(); ++k) {
      right = runs[k].output(rank).same_bits(want[k]) && right;
    }
    right = right && ranks.fault(rank).rank == -1;
  }
  return right;
}

enum class Verdict { kRight, kWrong, kNoSuchChange };

struct Outcome {
  Verdict verdict = Verdict::kWrong;  ///< a fault counts as wrong
  bool in_time = true;
  std::string said;  ///< on stderr
};

/// In a process of its own, as a fault ends it.
/// @param change  as tests/ptx_on_cpu/weaken.hpp has it; empty: none
Outcome outcome_of(const Call& call, const std::string& change) {
  int ends[2];
  REQUIRE(pipe(ends) == 0);
  const pid_t process = fork();
  if (process == 0) {
    for (const int number : {SIGABRT, SIGSEGV}) signal(number, SIG_DFL);  // else Catch reports them
    dup2(ends[1], STDERR_FILENO);
    auto limit = std::chrono::seconds(60);
    if (!change.empty()) {
      setenv("PTX_WEAKEN", (call.kernel + " " + change).c_str(), 1);
      limit = std::chrono::seconds(1);
      alarm(5);  // a block that waits for its own rank has no limit
    }
    try {
      _exit(static_cast<int>(is_right(call, limit) ? Verdict::kRight : Verdict::kWrong));
    } catch (const std::out_of_range&) {
      _exit(static_cast<int>(Verdict::kNoSuchChange));
    }
  }
  close(ends[1]);
  Outcome outcome;
  char text[512];
  for (ssize_t count = 0; (count = read(ends[0], text, sizeof text)) > 0;) {
    outcome.said.append(text, static_cast<std::size_t>(count));
  }
  close(ends[0]);
  int status = 0;
  waitpid(process, &status, 0);
  if (WIFEXITED(status)) outcome.verdict = static_cast<Verdict>(WEXITSTATUS(status));
  outcome.in_time = !WIFSIGNALED(status) || WTERMSIG(status) != SIGALRM;
  return outcome;
}

/// Of changes, by what came of them.
struct Tally {
  int unreached = 0;
  int noticed = 0;
  int hangs = 0;
  int unnoticed = 0;  ///< docs/notebook/test_runs.md says why there are some
};

/// Makes one change after the other, until `enough` were noticed or there are no more.
Tally tally_of(const Call& call, const std::vector<std::string>& kinds, int enough) {
  Tally tally;
  for (int number = 0; tally.noticed < enough; ++number) {
    for (const std::string& kind : kinds) {
      const Outcome outcome = outcome_of(call, kind + " " + std::to_string(number));
      if (outcome.verdict == Verdict::kNoSuchChange) return tally;
      if (outcome.said.find("weakened: ") == std::string::npos) {
        ++tally.unreached;
      } else if (!outcome.in_time) {
        ++tally.hangs;
      } else {
        ++(outcome.verdict == Verdict::kWrong ? tally.noticed : tally.unnoticed);
      }
    }
  }
  return tally;
}

constexpr int kLeastNoticed = 3;  // of each kind

std::map<std::string, Tally> weaken(const Call& call, int enough = kLeastNoticed) {
  CAPTURE(call.kernel, static_cast<int>(call.shape));
  const Outcome unchanged = outcome_of(call, "");
  CAPTURE(unchanged.said);
  REQUIRE(unchanged.verdict == Verdict::kRight);
  const std::map<std::string, Tally> tallies = {
      {"barrier", tally_of(call, {"barrier"}, enough)},
      {"order", tally_of(call, {"order"}, enough)},
      {"wait", tally_of(call, {"true", "false"}, enough)}};
  for (const auto& [kind, tally] : tallies) {
    CAPTURE(kind);
    CHECK(tally.noticed >= kLeastNoticed);
  }
  return tallies;
}

/// The instructions of each launch, in the order in which they ended. Those of waits count, too.
std::string schedule_of(const char* seed) {
  const std::string file = "weakened_kernels_test.counts";
  std::filesystem::remove(file);
  setenv("PTX_COUNTS", file.c_str(), 1);
  setenv("PTX_SEED", seed, 1);
  const Outcome outcome = outcome_of({"", Rule::parse("median"), FusedShape::kRing}, "");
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
}

TEST_CASE("a fused kernel that has lost a barrier, an order or a wait is found out") {
  weaken({"fused_sum", Rule::parse("krum(f=0)"), FusedShape::kOneShot});
  weaken({"fused_sum", Rule::parse("krum(f=0)"), FusedShape::kRing});
  weaken({"fused_columns", Rule::parse("median"), FusedShape::kSharded});
}

TEST_CASE("every change to each fused kernel, counted", "[slow-on-ptx]") {
  std::cout << "| kernel | shape | change | not reached | noticed | hangs | not noticed |\n";
  for (const Call& call :
       {Call{"fused_sum", Rule::parse("krum(f=0)"), FusedShape::kSharded},
        Call{"fused_sum", Rule::parse("krum(f=0)"), FusedShape::kRing},
        Call{"fused_columns", Rule::parse("median"), FusedShape::kSharded},
        Call{"fused_mixes", Rule::parse("nnm(f=0)+median"), FusedShape::kSharded}}) {
    for (const auto& [kind, tally] : weaken(call, std::numeric_limits<int>::max())) {
      std::cout << concat("| ", call.kernel, " | ",
                          call.shape == FusedShape::kRing ? "ring" : "sharded", " | ", kind, " | ",
                          tally.unreached, " | ", tally.noticed, " | ", tally.hangs, " | ",
                          tally.unnoticed, " |")
                << std::endl;
    }
  }
}

}  // namespace
}  // namespace byzccl
