// SPDX-License-Identifier: MIT
// Fused all-reduces by rules that sort sums of the vectors, against the bits of cuda::aggregate.

#include <cmath>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/fused_bits.hpp"

namespace byzccl::fused_mixes_test {
namespace {

using kernels::FusedShape;
using test::aggregated;
using test::check_fused;
using test::FusedRanks;
using test::FusedRun;
using test::kShapes;
using test::Row;
using test::shapes;

#if defined(__SANITIZE_THREAD__)

TEST_CASE("the blocks that sort sums have no race") {
  const FusedRanks ranks(3);
  check_fused(ranks, {FusedShape::kSharded, FusedShape::kRing}, 4 * 1024 + 1, DType::kFloat32,
              Rule::parse("bulyan(f=0)"), {.most_blocks = 2, .in_place = true});
}

#else

TEST_CASE("rules that sort sums of vectors fuse for every type and alignment, also in place") {
  std::int64_t turn = 0;
  // Covers both sorting networks; the D of 9 float64 vectors does not fit.
  for (const int n : {7, 9}) {
    if (test::kAsan && n == 9) continue;
    const FusedRanks ranks(n);
    for (const DType dtype : test::kEveryDType) {
      const char* const mixes = turn % 2 == 0 ? "nnm+trimmed_mean(f=2)" : "multi_bulyan(f=1)";
      const bool measures = kernels::fuses(plan(Rule::parse(mixes), n), dtype);
      check_fused(ranks, shapes(turn / 2), 1024 + 3, dtype,
                  Rule::parse(measures ? mixes : "bucketing(s=2)+phocas(f=1)"),
                  {.most_blocks = 2, .in_place = turn % 3 == 0}, turn % 3 == 1);
      ++turn;
    }
  }
}

TEST_CASE("all ranks agree with aggregate on the sign of a zero") {
  const int n = GENERATE(3, 8);      // with and without unused slots in the sorting network
  const std::int64_t d = 6 * 6 * 6;  // every combination of these values in the first three rows
  const FusedRanks ranks(n);
  for (const DType dtype : {DType::kFloat32, DType::kFloat64}) {
    // A third of it rounds to zero.
    const double tiny = dtype == DType::kFloat32 ? 0x1p-149 : 0x1p-1074;
    const double values[] = {0.0, -0.0, tiny, -tiny, 1, -1};
    const auto rows = test::make_stack(n, d, dtype, [&](int rank, std::int64_t column) {
      return rank > 2 ? -0.0 : values[column / (rank == 0 ? 1 : rank == 1 ? 6 : 36) % 6];
    });
    for (const char* text : {"median", "nnm(f=0)+median", "bucketing(s=1)+median"}) {
      const Rule rule = Rule::parse(text);
      const Row want = aggregated(rows, d, dtype, rule);
      const FusedRun run(ranks, rows, d, dtype, rule, {.shape = FusedShape::kRing});
      run.enqueue();
      for (int rank = 0; rank < n; ++rank) {
        CAPTURE(n, text, to_text(dtype), rank);
        CHECK(run.output(rank).same_bits(want));
      }
    }
  }
}

TEST_CASE("every rank hears how many columns became NaN, whoever combined them") {
  const std::int64_t d = 3 * 1024 + 7;  // a shard for each rank
  auto rows = test::random_stack(3, d, DType::kFloat32, 5);
  for (Row& row : rows) {
    for (const std::int64_t column : {5, 1500, 1501, 3000}) row.set(column, std::nan(""));
  }
  const FusedRanks ranks(3);
  const char* const rule = GENERATE("median", "bucketing(s=2)+median");
  for (const FusedShape shape : kShapes) {
    CAPTURE(rule, static_cast<int>(shape));
    FusedRun run(ranks, rows, d, DType::kFloat32, Rule::parse(rule), {.shape = shape});
    for (const int calls : {1, 2}) {  // calls per exchange
      run.enqueue();
      for (int rank = 0; rank < 3; ++rank) CHECK(run.nan_columns(rank) == 4 * calls);
    }
  }
}

TEST_CASE("a long ring counts the NaN columns of more blocks than are resident") {
  const std::int64_t d = 9 * 4096 + 7;
  auto rows = test::random_stack(2, d, DType::kFloat32, 5);
  for (Row& row : rows) {
    for (std::int64_t column = 0; column < d; column += 1000) row.set(column, std::nan(""));
  }
  const FusedRanks ranks(2);
  const FusedRun run(ranks, rows, d, DType::kFloat32,
                     Rule::parse(GENERATE("median", "bucketing(s=1)+median")),
                     {.shape = FusedShape::kRing, .most_blocks = 1});
  for (const std::int64_t calls : {1, 2}) {
    run.enqueue();
    for (int rank = 0; rank < 2; ++rank) CHECK(run.nan_columns(rank) == 37 * calls);
  }
}

#endif

}  // namespace
}  // namespace byzccl::fused_mixes_test
