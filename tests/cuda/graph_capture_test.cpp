// SPDX-License-Identifier: MIT
// aggregate and the fused all-reduce in CUDA graphs: captured once, replayed over other values.

#include <byzccl/cuda.hpp>
#include <cmath>
#include <deque>
#include <string>
#include <vector>

#include "benchmarks/gpu/graph.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_rows.hpp"
#include "tests/cuda/support/fused_ranks.hpp"

namespace byzccl::graph_capture_test {
namespace {

using bench::Graph;
using test::Row;

TEST_CASE("aggregate is captured in a graph, and its replays follow the values") {
  const int n = 11;
  const std::int64_t d = test::kTsan ? 503 : 5'003;
  for (const char* text :
       {"krum(f=2)", "bulyan(f=2)", "multi_bulyan(f=2)", "median(f=2)", "geometric_median",
        "clip(tau=3)+nnm(f=2)+krum(f=2)", "bucketing(s=2)+mean", "centered_clipping(tau=3)"}) {
    CAPTURE(text);
    const Rule rule = Rule::parse(text);
    const cuda::Stream stream;
    const auto first = test::random_stack(n, d, DType::kFloat32, 1);
    const test::DeviceRows x(first, stream.get());
    Row previous(d, DType::kFloat32);
    const test::DeviceRow before(previous, stream.get());
    Row want(d, DType::kFloat32), got(d, DType::kFloat32);
    const test::DeviceRow out(want, stream.get());
    const auto aggregate = [&] {
      cuda::aggregate(x.x(), d, DType::kFloat32, rule, out.data(), stream.get(),
                      {.previous = before.data()});
    };
    aggregate();  // loads the kernels
    const Graph graph(stream.get(), aggregate);
    for (const std::uint64_t seed : {2, 3}) {
      const auto values = test::random_stack(n, d, DType::kFloat32, seed);
      for (std::size_t i = 0; i < values.size(); ++i) {
        test::write(x[i].data(), values[i].data(), values[i].bytes(), stream.get());
      }
      previous.set(d - 1, seed == 2 ? 0.5 : std::nan(""));  // a replay also detects the NaN
      test::write(before.data(), previous.data(), previous.bytes(), stream.get());
      aggregate();
      out.download(want);
      cuda::check(cudaMemsetAsync(out.data(), 0xff, want.bytes(), stream.get()), "cudaMemsetAsync");
      graph.launch(stream.get());
      out.download(got);
      CHECK(got.same_bits(want));
    }
  }
}

/// The barrier counters live on the device, so replays and plain calls may alternate.
TEST_CASE("a fused all-reduce is captured in a graph on each rank, and the replays meet") {
  using kernels::FusedShape;
  const int n = 3;  // as krum needs
  const std::int64_t d = (test::kTsan ? 1 : 3) * 1024 + 5;
  const test::FusedRanks ranks(n);
  // The last one decides between two parts of the kernel.
  for (const char* text : {"median", "krum(f=0)", "mda(f=0)"}) {
    for (const FusedShape shape : {FusedShape::kSharded, FusedShape::kRing, FusedShape::kOneShot}) {
      CAPTURE(text, static_cast<int>(shape));
      const test::FusedRun run(ranks, test::random_stack(n, d, DType::kFloat32), d, DType::kFloat32,
                               Rule::parse(text), {.shape = shape, .in_place = true});
      const auto reduce = [&](std::uint64_t seed, const auto& enqueue) {
        const auto values = test::random_stack(n, d, DType::kFloat32, seed);
        for (int rank = 0; rank < n; ++rank) {
          void* const x = run.calls()[rank].out[rank];
          test::write(x, values[rank].data(), values[rank].bytes(), ranks.stream(rank));
        }
        for (int rank = 0; rank < n; ++rank) enqueue(rank);
        std::vector<Row> outputs;
        for (int rank = 0; rank < n; ++rank) outputs.push_back(run.output(rank));
        return outputs;
      };
      const auto call = [&](int rank) { run.enqueue(rank); };
      reduce(1, call);  // loads the kernels
      std::deque<Graph> graphs;
      for (int rank = 0; rank < n; ++rank) {
        graphs.emplace_back(ranks.stream(rank), [&] { run.enqueue(rank); });
      }
      for (const std::uint64_t seed : {2, 3}) {
        const auto want = reduce(seed, call);
        for (int replay = 0; replay < 2; ++replay) {
          const auto got = reduce(seed, [&](int rank) { graphs[rank].launch(ranks.stream(rank)); });
          for (int rank = 0; rank < n; ++rank) {
            CHECK(got[rank].same_bits(want[rank]));
            CHECK(ranks.fault(rank).rank == -1);
          }
        }
      }
    }
  }
}

}  // namespace
}  // namespace byzccl::graph_capture_test
