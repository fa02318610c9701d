// SPDX-License-Identifier: MIT
// The fused all-reduce under different schedules of lanes and blocks, on the device emulator only.

#include <cstring>
#include <deque>
#include <vector>

#include "cuda_on_cpu/device.hpp"
#include "support/catch.hpp"
#include "tests/cuda/support/fused_ranks.hpp"

namespace byzccl::fused_order_test {
namespace {

using cuda_on_cpu::device;
using kernels::FusedShape;
using test::FusedRanks;
using test::FusedRun;
using test::FusedSetting;
using test::Row;

constexpr int kRanks = 3;
constexpr std::int64_t kColumns = 6 * 1024 + 3;  // more strips than blocks

/// Returns the outputs of two consecutive calls, or nothing if a rank failed or lanes deadlocked.
std::vector<std::byte> outputs(const std::vector<Row>& rows, const char* rule, FusedShape shape) {
  const FusedRanks ranks(kRanks);
  const FusedRun run(ranks, rows, kColumns, DType::kFloat32, Rule::parse(rule),
                     {.shape = shape, .most_blocks = 2, .limit = std::chrono::seconds(2)});
  for (int call = 0; call < 2; ++call) run.enqueue();
  bool ended = true;
  // Wait for all ranks even if one has failed, because they read each other's memory.
  for (int rank = 0; rank < kRanks; ++rank) {
    ended = cudaStreamSynchronize(ranks.stream(rank)) == cudaSuccess && ended;
  }
  std::vector<std::byte> all;
  for (int rank = 0; rank < kRanks && ended; ++rank) {
    if (ranks.fault(rank).rank >= 0) return {};
    const Row out = run.output(rank);
    const auto* const bytes = static_cast<const std::byte*>(out.data());
    all.insert(all.end(), bytes, bytes + out.bytes());
  }
  return all;
}

TEST_CASE("the bits of a fused all-reduce do not depend on the order of lanes") {
  const auto rows = test::random_stack(kRanks, kColumns, DType::kFloat32);
  for (const FusedShape shape : {FusedShape::kSharded, FusedShape::kRing, FusedShape::kOneShot}) {
    for (const char* rule : {"krum(f=0)", "median"}) {
      const auto want = outputs(rows, rule, shape);
      CHECK(!want.empty());
      for (device().seed = 2; device().seed < 6; ++device().seed) {
        CAPTURE(rule, static_cast<int>(shape), device().seed);
        CHECK(outputs(rows, rule, shape) == want);
      }
      device() = {};
    }
  }
}

TEST_CASE("one-shot calls take what was sent for them, though the next vector is there as well") {
  const std::vector<Row> vectors[] = {test::random_stack(2, 100, DType::kFloat32, 1),
                                      test::random_stack(2, 100, DType::kFloat32, 2)};
  const FusedRanks ranks(2);
  std::deque<FusedRun> calls;
  std::vector<Row> want;
  for (const std::vector<Row>& rows : vectors) {
    const Rule mean = Rule::parse("mean");
    const FusedRanks apart(2);
    const FusedRun sharded(apart, rows, 100, DType::kFloat32, mean, {});
    sharded.enqueue();
    want.push_back(sharded.output(0));
    calls.emplace_back(ranks, rows, 100, DType::kFloat32, mean,
                       FusedSetting{.shape = FusedShape::kOneShot});
  }
  for (int rank = 0; rank < 2; ++rank) cuda::synchronize(ranks.stream(rank));
  // Rank 1 has delivered both vectors and waits at the start of the second call, its third barrier.
  const auto inbox = [&](int of, unsigned call, int from) {
    return kernels::inbox_of(static_cast<kernels::PeerControl*>(ranks.control()[of]), call, from);
  };
  for (unsigned call = 0; call < 2; ++call) {
    std::memcpy(inbox(0, call, 1), vectors[call][1].data(), vectors[call][1].bytes());
  }
  static_cast<kernels::PeerControl*>(ranks.control()[0])->come[1] = 3;
  for (const FusedRun& call : calls) call.enqueue(0);
  for (unsigned call = 0; call < 2; ++call) {
    CAPTURE(call);
    CHECK(calls[call].output(0).same_bits(want[call]));
    const Row& sent = vectors[call][0];
    CHECK(std::memcmp(inbox(1, call, 0), sent.data(), sent.bytes()) == 0);
  }
}

}  // namespace
}  // namespace byzccl::fused_order_test
