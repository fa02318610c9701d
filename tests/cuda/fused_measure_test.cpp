// SPDX-License-Identifier: MIT
// Fused calls that compute distances one at a time and then share one decision.

#include <byzccl/cuda.hpp>
#include <byzccl/rules/select.hpp>
#include <deque>
#include <functional>
#include <memory>
#include <vector>

#include "kernels/launch.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/fused_bits.hpp"

namespace byzccl::fused_measure_test {
namespace {

using kernels::FusedShape;
using test::FusedRanks;
using test::FusedRun;
using test::FusedSetting;
using test::Row;

/// One rank's decision over the distances of all calls, and the objects that must live as long.
struct Decided {
  std::shared_ptr<void> total, D, memory, scratch;
  rules::Decision decision;
};

Decided measure_and_decide(const std::deque<FusedRun>& calls, const Plan& plan, int rank,
                           cudaStream_t stream) {
  const auto pairs = static_cast<std::size_t>(rules::pair_count(plan.lines));
  const auto entries = static_cast<std::size_t>(plan.lines * plan.n);
  Decided made{test::upload(std::vector<double>(pairs), stream),
               cuda::allocate(entries * sizeof(double), stream),
               cuda::allocate(rules::decision_bytes(plan), stream),
               cuda::allocate(rules::select_scratch_bytes(plan), stream),
               {}};
  made.decision = rules::decision_at(plan, made.memory.get());
  auto* const total = static_cast<double*>(made.total.get());
  auto* const D = static_cast<double*>(made.D.get());
  for (const FusedRun& call : calls) kernels::fused_measure(call.calls()[rank], total, stream);
  kernels::spread(total, 1, plan.lines, plan.n, D, stream);
  kernels::select(plan, {D, DType::kFloat32}, made.decision, made.scratch.get(), stream);
  return made;
}

TEST_CASE("calls whose vectors are alike change nothing in what is decided over all of them") {
  const int n = 3;
  const std::int64_t d = (test::kTsan ? 1 : 3) * 1024 + 5;
  const auto rows = test::random_stack(n, d, DType::kFloat32, 11);
  std::vector<Row> alike;
  for (int rank = 0; rank < n; ++rank) {
    alike.push_back(std::move(test::random_stack(1, d, DType::kFloat32, 12).front()));
  }
  // Only one of them decides inside its kernel.
  for (const char* text : {"krum(f=0)", "mda(f=1)"}) {
    const Rule rule = Rule::parse(text);
    const Row want = test::aggregated(rows, d, DType::kFloat32, rule);
    for (const FusedShape shape : {FusedShape::kSharded, FusedShape::kRing, FusedShape::kOneShot}) {
      CAPTURE(text, static_cast<int>(shape));
      const FusedRanks ranks(n);
      std::deque<FusedRun> calls;
      for (const auto& vectors : {std::cref(alike), std::cref(rows), std::cref(alike)}) {
        calls.emplace_back(ranks, vectors, d, DType::kFloat32, rule,
                           FusedSetting{.shape = shape, .most_blocks = 2});
      }
      std::vector<Decided> decided;
      for (int rank = 0; rank < n; ++rank) {
        const cudaStream_t stream = ranks.stream(rank);
        decided.push_back(measure_and_decide(calls, plan(rule, n), rank, stream));
        for (const FusedRun& call : calls) {
          kernels::fused_combine(call.calls()[rank], decided.back().decision, stream);
        }
      }
      for (int rank = 0; rank < n; ++rank) {
        CHECK(calls[0].output(rank).same_bits(alike[0]));
        CHECK(calls[1].output(rank).same_bits(want));
        CHECK(calls[2].output(rank).same_bits(alike[0]));
        CHECK(ranks.fault(rank).rank == -1);
      }
    }
  }
}

}  // namespace
}  // namespace byzccl::fused_measure_test
