// SPDX-License-Identifier: MIT
// Fused all-reduces in which a rank never arrives, stops midway, or is aborted. They run on the
// device emulator, where a test can write the memory that this rank would have written.

#include <atomic>
#include <chrono>
#include <functional>
#include <string>
#include <thread>
#include <vector>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/fused_ranks.hpp"

namespace byzccl::fused_faults_test {
namespace {

using kernels::Fault;
using kernels::FusedShape;
using kernels::PeerControl;
using kernels::WaitPoint;
using test::FusedRanks;
using test::FusedRun;
using test::Row;

constexpr int kRanks = 3;
constexpr int kStopped = 1;
constexpr std::int64_t kColumns = 4 * 1024 + 7;  // a shard for each rank, and two chunks of a ring

/// How far the stopped rank got.
struct Stop {
  FusedShape shape;
  WaitPoint phase;  ///< the phase in which the others wait for it in vain
  unsigned chunks = 0;
  int blocks = 3;  ///< per rank
};

constexpr Stop kStops[] = {
    {FusedShape::kSharded, WaitPoint::kReady},  {FusedShape::kSharded, WaitPoint::kSums},
    {FusedShape::kSharded, WaitPoint::kDone},   {FusedShape::kOneShot, WaitPoint::kReady},
    {FusedShape::kRing, WaitPoint::kPass},      {FusedShape::kRing, WaitPoint::kPass, 1, 1},
    {FusedShape::kRing, WaitPoint::kPass, 2, 1}};

/// One rule that decides inside its kernel, two that decide between kernels, and one with no
/// decision.
std::vector<std::string> rule_texts() {
  if (test::kTsan) return {"krum(f=0)"};
  return {"krum(f=0)", "mda(f=1)", "bulyan(f=0)", "median"};
}

/// Runs the check for each rule that has the phase, or for a sample that has every rule and stop.
void for_each_stop(int every, const std::function<void(const Rule&, const Stop&)>& check) {
  int turn = 0;
  for (const std::string& text : rule_texts()) {
    const Rule rule = Rule::parse(text);
    for (const Stop& stop : kStops) {
      if (turn++ % test::stride(every) != 0) continue;
      if (stop.phase == WaitPoint::kSums && !plan(rule, kRanks).needs_distances) continue;
      CAPTURE(text, static_cast<int>(stop.shape), static_cast<int>(stop.phase), stop.chunks);
      check(rule, stop);
    }
  }
}

PeerControl& control_of(const FusedRanks& ranks, int rank) {
  return *static_cast<PeerControl*>(ranks.control()[static_cast<std::size_t>(rank)]);
}

unsigned meetings_before(WaitPoint phase, const Rule& rule) {
  const unsigned sums = plan(rule, kRanks).needs_distances;
  return phase == WaitPoint::kSums ? 1 : phase == WaitPoint::kDone ? 1 + sums : 0;
}

/// Writes the progress flags that the stopped rank would have left in its peers' memory.
void leave_traces(const FusedRanks& ranks, const Rule& rule, const Stop& stop) {
  const auto control = [&](int rank) -> PeerControl& { return control_of(ranks, rank); };
  const unsigned meetings = meetings_before(stop.phase, rule);
  for (int rank = 0; rank < kRanks; ++rank) control(rank).come[kStopped] = meetings;
  for (int block = 0; block < kernels::kFusedBlocks; ++block) {
    control(kStopped + 1).channels[block].stored = stop.chunks;
    control(kStopped - 1).channels[block].freed = stop.chunks;
  }
}

/// Returns when the kernel of `rank` has reached the phase of `stop`, or has failed.
void await_phase(const FusedRanks& ranks, int rank, const Rule& rule, const Stop& stop) {
  PeerControl& own = control_of(ranks, rank);
  const bool ring = stop.shape == FusedShape::kRing;
  const std::atomic_ref count(ring ? own.channels[0].sent : own.come[rank]);
  const unsigned before = ring ? 0 : meetings_before(stop.phase, rule);
  while (count <= before && std::atomic_ref(own.fault) == 0) {
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
}

std::vector<Row> outputs(const FusedRun& run) {
  std::vector<Row> rows;
  for (int rank = 0; rank < kRanks; ++rank) rows.push_back(run.output(rank));
  return rows;
}

bool are_untouched(const FusedRun& run, const std::vector<Row>& before) {
  bool same = true;
  for (int rank = 0; rank < kRanks; ++rank) same = same && run.output(rank).same_bits(before[rank]);
  return same;
}

/// Checks that no rank wrote an output in a call that failed in `phase`, or does so in later calls.
void check_outputs(const FusedRanks& ranks, const FusedRun& run, WaitPoint phase,
                   const std::vector<Row>& before) {
  // In the last phase the others have stored their parts already.
  if (phase != WaitPoint::kDone) CHECK(are_untouched(run, before));
  const std::vector<Row> after = outputs(run);
  // Later calls do nothing until all ranks restart.
  for (const int rank : {0, 2}) run.enqueue(rank);
  for (const int rank : {0, 2}) CHECK(ranks.fault(rank).rank >= 0);
  CHECK(are_untouched(run, after));
}

TEST_CASE("a rank that never comes, or stops in any phase, is named by all others in time") {
  const auto rows = test::random_stack(kRanks, kColumns, DType::kFloat32);
  for_each_stop(test::kTsan ? 1 : 3, [&](const Rule& rule, const Stop& stop) {
    const FusedRanks ranks(kRanks);
    const FusedRun run(
        ranks, rows, kColumns, DType::kFloat32, rule,
        {.shape = stop.shape, .most_blocks = stop.blocks, .limit = std::chrono::milliseconds(300)});
    const std::vector<Row> before = outputs(run);
    leave_traces(ranks, rule, stop);
    const auto since = std::chrono::steady_clock::now();
    for (const int rank : {0, 2}) run.enqueue(rank);
    for (const int rank : {0, 2}) {
      const Fault fault = ranks.fault(rank);
      CHECK(fault.rank == kStopped);
      CHECK(fault.phase == stop.phase);
      CHECK(!fault.aborted);
    }
    CHECK(std::chrono::steady_clock::now() - since <
          std::chrono::seconds(test::kInstrumented ? 20 : 3));
    check_outputs(ranks, run, stop.phase, before);
  });
}

TEST_CASE("a rank that signalled its arrival to only some is named by those as well") {
  const auto rows = test::random_stack(kRanks, kColumns, DType::kFloat32);
  for (int stopped = 0; stopped < kRanks; ++stopped) {
    CAPTURE(stopped);
    const int told = stopped == 0 ? 1 : 0;
    const int other = kRanks - stopped - told;
    const FusedRanks ranks(kRanks);
    FusedRun run(ranks, rows, kColumns, DType::kFloat32, Rule::parse("krum(f=0)"), {});
    // This rank proceeds to the sums and waits there for `other`, which still waits for the
    // vectors.
    control_of(ranks, told).come[stopped] = 2;
    run.calls()[told].limit = std::chrono::milliseconds(300);
    for (const int rank : {told, other}) run.enqueue(rank);
    for (const int rank : {told, other}) {
      const Fault fault = ranks.fault(rank);
      CHECK(fault.rank == stopped);
      CHECK(fault.phase == WaitPoint::kSums);
    }
  }
}

TEST_CASE("in a ring, nobody is named who only waits for the rank that stopped") {
  const auto rows = test::random_stack(kRanks, kColumns, DType::kFloat32);
  const FusedRanks ranks(kRanks);
  FusedRun run(ranks, rows, kColumns, DType::kFloat32, Rule::parse("krum(f=0)"),
               {.shape = FusedShape::kRing, .most_blocks = 1});
  run.calls()[0].limit = std::chrono::milliseconds(300);  // it waits for rank 2
  for (const int rank : {0, 2}) run.enqueue(rank);
  for (const int rank : {0, 2}) CHECK(ranks.fault(rank).rank == kStopped);
}

TEST_CASE("in a ring, a rank neither overwrites chunks nor ends before they were taken") {
  constexpr std::int64_t kOverSlots = kernels::kRingSlots * kernels::kSlotBytes / sizeof(float) + 1;
  const std::int64_t d = GENERATE_COPY(std::int64_t{100}, kOverSlots);
  CAPTURE(d);
  const FusedRanks ranks(2);
  const FusedRun run(
      ranks, test::random_stack(2, d, DType::kFloat32), d, DType::kFloat32, Rule::parse("mean"),
      {.shape = FusedShape::kRing, .most_blocks = 1, .limit = std::chrono::milliseconds(100)});
  control_of(ranks, 0).channels[0].stored = 1000;  // rank 1 sends everything and receives nothing
  run.enqueue(0);
  CHECK(ranks.fault(0).rank == 1);
  CHECK(control_of(ranks, 1).channels[0].stored == (d == kOverSlots ? kernels::kRingSlots : 1));
}

TEST_CASE("a peer that is a call ahead does not disturb the count of NaN columns") {
  const FusedRanks ranks(2);
  const FusedRun run(ranks, test::random_stack(2, 9, DType::kFloat32), 9, DType::kFloat32,
                     Rule::parse("bucketing(s=1)+median"), {});
  PeerControl& own = control_of(ranks, 0);
  kernels::nan_counts_of(&own, 0)[1] = 5;
  kernels::nan_counts_of(&own, 1)[1] = 7;
  kernels::nan_counts_of(&own, 0)[2] = 100;  // this slot belongs to no rank
  // Each call has an even number of barriers, so this count cannot give the call's parity.
  own.come[1] = 4;
  for (const std::int64_t so_far : {5, 12}) {
    run.enqueue(0);
    CHECK(run.nan_columns(0) == so_far);
  }
}

TEST_CASE(
    "the host ends a call in any phase, the others learn which rank it was, and nobody writes on") {
  const auto rows = test::random_stack(kRanks, kColumns, DType::kFloat32);
  for_each_stop(1, [&](const Rule& rule, const Stop& stop) {
    const FusedRanks ranks(kRanks);
    FusedRun run(ranks, rows, kColumns, DType::kFloat32, rule,
                 {.shape = stop.shape, .most_blocks = stop.blocks});
    const std::vector<Row> before = outputs(run);
    unsigned abort = 0;
    run.calls()[2].abort = &abort;
    leave_traces(ranks, rule, stop);
    for (const int rank : {0, 2}) run.enqueue(rank);
    await_phase(ranks, 2, rule, stop);
    std::atomic_ref(abort).store(1);
    for (const int rank : {0, 2}) {
      const Fault fault = ranks.fault(rank);
      CHECK(fault.rank == 2);
      CHECK(fault.phase == stop.phase);
      CHECK(fault.aborted);
    }
    check_outputs(ranks, run, stop.phase, before);
  });
}

}  // namespace
}  // namespace byzccl::fused_faults_test
