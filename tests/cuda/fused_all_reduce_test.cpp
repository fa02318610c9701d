// SPDX-License-Identifier: MIT
// Checks that the fused all-reduce is bit-identical to cuda::aggregate.

#include <array>
#include <atomic>
#include <byzccl/aggregate.hpp>
#include <byzccl/cuda.hpp>
#include <cmath>
#include <deque>
#include <string>
#include <thread>
#include <vector>

#include "csrc/device/cuda/host_words.hpp"
#include "support/catch.hpp"
#include "support/every_rule.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/fused_bits.hpp"

namespace byzccl::fused_all_reduce_test {
namespace {

using kernels::FusedShape;
using test::aggregated;
using test::check_fused;
using test::FusedRanks;
using test::FusedRun;
using test::FusedSetting;
using test::kShapes;
using test::Row;
using test::shapes;

#if defined(__SANITIZE_THREAD__)

TEST_CASE("the blocks of a fused all-reduce have no race") {
  const FusedRanks ranks(3);  // with two ranks, the data they exchange would already order them
  for (const char* rule : {"krum(f=0)", "cge(f=0)", "median"}) {
    // Twice in a row, and more strips than a rank has blocks.
    for (int call = 0; call < 2; ++call) {
      check_fused(ranks, kShapes, 4 * 1024 + 1, DType::kFloat32, Rule::parse(rule),
                  {.most_blocks = 2, .in_place = true});
    }
  }
}

#else

/// Returns one rule for each code path through the kernels.
std::vector<Rule> some_rules(int n) {
  std::vector<Rule> rules;
  for (const char* text : {"mean", "median", "cge(f=0)", "centered_clipping(tau=1,f=0)"}) {
    rules.push_back(Rule::parse(text));
  }
  if (n >= 3) rules.push_back(Rule::parse("krum(f=0)"));
  return rules;
}

void check_every_rule(int n, const FusedSetting& setting = {}) {
  const FusedRanks ranks(n);
  int fused = 0;
  for (const Rule& rule : test::every_rule(n)) {
    if (!kernels::fuses(plan(rule, n), DType::kFloat32)) continue;
    ++fused;
    check_fused(ranks, n == 16 ? kShapes : shapes(fused + n), 1024 + 5, DType::kFloat32, rule,
                setting);
  }
  CHECK(fused >= 14);
}

TEST_CASE("a fused all-reduce has the bits of aggregate for every rule") {
  for (int n = 1; n <= (test::kSampled ? 3 : 8); ++n) check_every_rule(n);
}

TEST_CASE("every rule has these bits at the most ranks that it fuses for", "[slow-on-ptx]") {
  if (!test::kSampled) check_every_rule(16, {.most_blocks = 2});
  const FusedRanks ranks(15);  // these rules need one more row of D
  std::int64_t turn = 0;
  for (const char* rule :
       {"cge(f=1)", "clipped_mean(f=1,threshold=1)", "centered_clipping(tau=1,f=1)"}) {
    check_fused(ranks, shapes(turn++), 1024 + 5, DType::kFloat32, Rule::parse(rule),
                {.most_blocks = 2});
  }
}

TEST_CASE("a fused all-reduce takes every type, size and alignment, also in place") {
  std::int64_t turn = 0;  // the number of rules is odd, so each gets both sets of shapes
  for (const int n : {3, 7}) {
    if (test::kSampled && n == 7) continue;
    const FusedRanks ranks(n);
    for (const DType dtype : test::kEveryDType) {
      for (const std::int64_t d : {0, 2, 1025, 3 * 1024 + 4}) {
        for (const Rule& rule : some_rules(n)) {
          check_fused(ranks, shapes(turn++), d, dtype, rule, {.in_place = d % 2 == 1}, d % 3);
        }
      }
    }
  }
}

TEST_CASE("a ring of several chunks for each block has the bits of the CPU") {
  const FusedRanks ranks(3);
  std::size_t turn = 0;
  for (const char* text : {"krum(f=0)", "mean", "median", "bulyan(f=0)"}) {
    for (const DType dtype : test::kEveryDType) {
      if (turn++ % test::stride(5) != 0) continue;
      CAPTURE(text, to_text(dtype));
      const auto d = static_cast<std::int64_t>(2 * kernels::kSlotBytes / size_of(dtype)) + 1027;
      const auto rows = test::random_stack(3, d, dtype, 11, turn % 2 * size_of(dtype));
      const std::vector<const void*> x{rows[0].data(), rows[1].data(), rows[2].data()};
      Row want(d, dtype);
      aggregate(x, d, dtype, Rule::parse(text), want.data());
      const FusedRun run(ranks, rows, d, dtype, Rule::parse(text),
                         {.shape = FusedShape::kRing, .most_blocks = 2, .in_place = turn % 3 == 0});
      run.enqueue();
      for (int rank = 0; rank < 3; ++rank) CHECK(run.output(rank).same_bits(want));
    }
  }
}

TEST_CASE("the distances are exact however strips, tiles and chunks fall to the blocks") {
  const std::int64_t d = 2 * 65536 + 5 * 1024 + 3;  // 67 tiles of two strips
  const auto rows = test::make_stack(2, d, DType::kFloat32, [](int rank, std::int64_t column) {
    return static_cast<double>(column % (7 + 4 * rank));
  });
  double want = 0;
  for (std::int64_t c = 0; c < d; ++c) want += std::pow(rows[0].at(c) - rows[1].at(c), 2);
  const FusedRanks ranks(2);
  // In `sharded`, the blocks of rank 0 get whole tiles, and those of rank 1 do not.
  for (const FusedShape shape : {FusedShape::kSharded, FusedShape::kRing}) {
    const FusedRun run(ranks, rows, d, DType::kFloat32, Rule::parse("mda(f=0)"), {.shape = shape});
    run.enqueue();
    for (int rank = 0; rank < 2; ++rank) {
      const double* const D = kernels::fused_distances(run.calls()[rank]);
      CHECK(test::download<double>(D, 2, ranks.stream(rank))[1] == want);
    }
  }
}

TEST_CASE("a fused all-reduce takes up to 16 ranks") {
  for (const int n : {13, 16}) {
    if (test::kAsan && n == 16) continue;
    const FusedRanks ranks(n);
    std::int64_t turn = 0;  // both kernels get both sets of shapes
    for (const DType dtype : {DType::kFloat32, DType::kBFloat16}) {
      for (const char* rule : {"krum(f=1)", "median"}) {
        check_fused(ranks, shapes(turn++), 5 * 1024 + 9, dtype, Rule::parse(rule),
                    {.most_blocks = 2});
      }
      ++turn;
    }
  }
}

TEST_CASE("column rules fuse for the other types at more than 8 ranks") {
  const FusedRanks ranks(9);
  std::int64_t turn = 0;
  for (const DType dtype : {DType::kFloat16, DType::kFloat64}) {
    check_fused(ranks, shapes(turn++), 1024 + 3, dtype, Rule::parse("meamed(f=2)"),
                {.most_blocks = 1});
  }
}

TEST_CASE("a fused all-reduce has at least one block, and at most those that its memory is for") {
  const FusedRanks ranks(2);
  const auto rows = test::random_stack(2, 9, DType::kFloat32, 11);
  for (const int most : {0, 1, kernels::kFusedBlocks, kernels::kFusedBlocks + 1}) {
    CAPTURE(most);
    const auto run = [&] {
      FusedRun(ranks, rows, 9, DType::kFloat32, Rule::parse("mean"), {.most_blocks = most});
    };
    if (most >= 1 && most <= kernels::kFusedBlocks) {
      CHECK_NOTHROW(run());
    } else {
      CHECK_THROWS_AS(run(), InvalidArgument);
    }
  }
}

TEST_CASE("a one-shot all-reduce takes vectors of up to 256 KiB") {
  const FusedRanks ranks(2);
  const std::int64_t most = (256 << 10) / sizeof(float);
  for (const std::int64_t d : {most, most + 1}) {
    const auto rows = test::random_stack(2, d, DType::kFloat32, 11);
    const Rule mean = Rule::parse("mean");
    const auto run = [&] {
      const FusedRun one(ranks, rows, d, DType::kFloat32, mean, {.shape = FusedShape::kOneShot});
      one.enqueue();
      return one.output(1);
    };
    if (d == most) {
      CHECK(run().same_bits(aggregated(rows, d, DType::kFloat32, mean)));
    } else {
      CHECK_THROWS_AS(run(), InvalidArgument);
    }
  }
}

TEST_CASE("fused calls of one shape or of several may follow each other without the host") {
  using enum FusedShape;
  using Shapes = std::vector<FusedShape>;
  const Shapes sequence =
      GENERATE(Shapes(3, kSharded), Shapes(3, kRing), Shapes(3, kOneShot),
               Shapes{kOneShot, kOneShot, kSharded, kOneShot, kSharded, kOneShot, kOneShot});
  const int n = 4;
  const std::int64_t d = 5 * 1024 + 3;
  const std::array texts{"mda(f=0)", "median", "krum(f=0)"};
  const FusedRanks ranks(n);
  std::deque<FusedRun> runs;
  std::vector<Row> want;
  // Each call uses different vectors, because a rank that is ahead must not disturb the others.
  for (const FusedShape shape : sequence) {
    const auto rows = test::random_stack(n, d, DType::kFloat32, 20 + runs.size());
    const Rule rule = Rule::parse(texts[runs.size() % 3]);
    runs.emplace_back(ranks, rows, d, DType::kFloat32, rule, FusedSetting{.shape = shape});
    want.push_back(aggregated(rows, d, DType::kFloat32, rule));
  }
  for (int rank = 0; rank < n; ++rank) {
    for (int round = 0; round < 2; ++round) {
      for (const FusedRun& run : runs) run.enqueue(rank);
    }
  }
  for (std::size_t call = 0; call < runs.size(); ++call) {
    CAPTURE(call);
    for (int rank = 0; rank < n; ++rank) CHECK(runs[call].output(rank).same_bits(want[call]));
  }
}

TEST_CASE("the first barrier compares the plans, and nothing is written if they differ") {
  const std::int64_t d = 6 * 1024 + 3;
  const auto rows = test::random_stack(3, d, DType::kFloat32, 5);
  const Rule rule = Rule::parse(GENERATE("krum(f=0)", "median"));
  const FusedShape shape = GENERATE(FusedShape::kSharded, FusedShape::kOneShot);
  const Row want = aggregated(rows, d, DType::kFloat32, rule);
  const FusedRanks ranks(3);
  FusedRun agreed(ranks, rows, d, DType::kFloat32, rule, {.shape = shape});
  FusedRun differing(ranks, rows, d, DType::kFloat32, rule, {.shape = shape, .in_place = true});
  const auto counters = test::upload(std::vector<kernels::PlanCounters>(3), ranks.stream(0));
  unsigned* const aborted = cuda::take_host_words();
  for (int rank = 0; rank < 3; ++rank) {
    unsigned* const words = cuda::take_host_words(5);
    const kernels::PlanMemory memory{static_cast<kernels::PlanCounters*>(counters.get()) + rank,
                                     words, words + 1, words + 2, aborted};
    agreed.calls()[rank].check = {memory, rank, 3, 7};
    differing.calls()[rank].check = {memory, rank, 3, rank == 1 ? 9U : 8U};
  }
  agreed.enqueue();
  agreed.enqueue();
  differing.enqueue();
  const unsigned third_differs =
      3 * kernels::kPlanStages + static_cast<unsigned>(kernels::PlanStage::kMismatch);
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(60);
  const std::jthread host([&] {  // The kernels hold their streams until it aborts.
    for (const kernels::FusedCall& call : differing.calls()) {
      const std::atomic_ref progress(*call.check.memory.progress);
      while (progress != third_differs && std::chrono::steady_clock::now() < deadline) {
        std::this_thread::sleep_for(std::chrono::milliseconds(1));
      }
    }
    std::atomic_ref(*aborted).store(1);
  });
  for (int rank = 0; rank < 3; ++rank) {
    CHECK(agreed.output(rank).same_bits(want));
    CHECK(differing.output(rank).same_bits(rows[rank]));
    const kernels::PlanMemory& memory = differing.calls()[rank].check.memory;
    CHECK(*memory.progress == third_differs);
    CHECK(std::vector(memory.numbers, memory.numbers + 3) == std::vector{8U, 9U, 8U});
  }
}

#endif

}  // namespace
}  // namespace byzccl::fused_all_reduce_test
