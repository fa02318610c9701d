// SPDX-License-Identifier: MIT
// Ranks that are processes: each opens the memory of the others by a handle, and their kernels
// reduce in it. On the emulators, whose device memory may be mapped by other processes.

#include <byzccl/cuda.hpp>
#include <chrono>
#include <string>
#include <vector>

#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/device/fused.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"
#include "tests/cuda/support/processes.hpp"

namespace byzccl::peer_memory_test {
namespace {

using test::Bytes;

constexpr int kRanks = 3;

struct Call {
  const char* rule;
  std::int64_t d;
};
// The second vector needs more memory than the first.
constexpr Call kCalls[] = {
    {"krum(f=0)", 1030}, {"mean", test::kTsan ? 5'400 : 540'000}, {"median", 2050}};

/// Runs one rank. Returns its error message, or an empty string.
std::string reduce(int rank, const Gather& gather) {
  cuda_on_cpu::machine().devices = kRanks;
  cudaSetDevice(rank);
  const auto streams = std::make_shared<cuda::StreamPair>();
  const auto reducer = cuda::make_fused(rank, kRanks, std::chrono::seconds(60), streams);
  for (const auto& [text, d] : kCalls) {
    const Rule rule = Rule::parse(text);
    const std::vector<Bytes> x = test::random_vectors(kRanks, d, DType::kFloat32);
    Bytes own = x[static_cast<std::size_t>(rank)];
    const FusedVector vector{.plan = plan(rule, kRanks), .x = own.data(), .d = d};
    const std::string reason = reducer->prepare(vector, gather);
    if (!reason.empty()) return reason;
    if (vector.plan.needs_distances) {
      reducer->all_reduce(vector, nullptr);
    } else {
      const auto memory = streams->allocate(rules::decision_bytes(vector.plan));
      reducer->combine(vector, nullptr, rules::decision_at(vector.plan, memory.get()));
    }
    cuda::synchronize(streams->compute());
    const Bytes wanted = test::expected_on_device(x, d, DType::kFloat32, rule).out;
    if (own != wanted) return concat("other bits for d = ", d);
  }
  return "";
}

TEST_CASE("processes reduce by kernels in memory that they open by handles") {
  CHECK(test::run_processes(kRanks, reduce) == "");
}

TEST_CASE("the self-test notices if the ranks' flags arrive but their vectors do not") {
  const auto test_once = [](int rank, const Gather& gather) -> std::string {
    cuda_on_cpu::machine().devices = kRanks;
    cuda_on_cpu::machine().working_ipc_bytes = 1 << 20;  // The vectors follow after 8 MiB.
    cudaSetDevice(rank);
    const auto reducer = cuda::make_fused(rank, kRanks, std::chrono::seconds(60),
                                          std::make_shared<cuda::StreamPair>());
    const std::string said = reducer->self_test(gather);
    const bool noticed =
        said == "the self-test failed on rank 0: the result differs from that of the message path";
    return noticed ? "" : "it said: " + said;
  };
  CHECK(test::run_processes(kRanks, test_once) == "");
}

}  // namespace
}  // namespace byzccl::peer_memory_test
