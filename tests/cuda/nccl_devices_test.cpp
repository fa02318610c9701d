// SPDX-License-Identifier: MIT
// Ranks that are threads of one process, each on a device of its own, over the emulators: NCCL
// reads and writes the memory of one from the other.

#include <byzccl/byzccl.hpp>
#include <byzccl/rules/all.hpp>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_devices_test {
namespace {

using cuda_on_cpu::reaches;
using test::expect;
using test::NcclRank;
using test::run_nccl;
using test::Way;

TEST_CASE("the emulator detects memory that is closed to another device") {
  const test::Devices devices(2);
  const cuda::Stream stream;
  void* closed = nullptr;
  REQUIRE(cudaMallocAsync(&closed, 100, stream.get()) == cudaSuccess);
  auto* const last = static_cast<std::byte*>(closed) + 99;
  CHECK(reaches(0, last));
  CHECK(!reaches(1, closed));
  CHECK(!reaches(1, last));
  CHECK(reaches(1, &closed));
  cudaFreeAsync(closed, stream.get());
  test::expect(cudaStreamSynchronize(stream.get()) == cudaSuccess, "the stream failed");
  cudaStream_t other = nullptr;
  CHECK(cudaSetDevice(1) == cudaSuccess);
  cudaStreamCreateWithFlags(&other, cudaStreamNonBlocking);
  cudaEvent_t event = nullptr;
  cudaEventCreateWithFlags(&event, cudaEventDisableTiming);
  CHECK(cudaEventRecord(event, stream.get()) == cudaErrorInvalidResourceHandle);
  CHECK(cudaEventRecord(event, other) == cudaSuccess);
  CHECK(cudaStreamWaitEvent(stream.get(), event) == cudaSuccess);
  cudaEventDestroy(event);
  cudaStreamDestroy(other);
  CHECK(cudaSetDevice(0) == cudaSuccess);
  CHECK(cudaSetDevice(2) == cudaErrorInvalidDevice);
  cudaGetLastError();
}

TEST_CASE("a message out of memory that is closed to its receiver is an error") {
  const test::Devices devices(2);
  std::vector<cudaError_t> found(2, cudaSuccess);
  run_nccl(2, [&](NcclRank& rank) {
    const int self = rank.transport->rank();
    const cuda::Stream stream;
    void* memory = nullptr;  // from the runtime's default pool, as a caller's memory may be
    cudaMallocAsync(&memory, 64, stream.get());
    const auto work =
        self == 0 ? rank.transport->send(1, memory, 64) : rank.transport->recv(0, memory, 64);
    try {
      work->wait(Clock::now());
      rank.device->record_event()->wait();
      rank.transport->poll();
    } catch (const Error&) {
      found[static_cast<std::size_t>(self)] = cudaErrorUnknown;
    }
    cudaFreeAsync(memory, stream.get());
    rank.transport->abort();
  });
  CHECK(found == std::vector<cudaError_t>(2, cudaErrorUnknown));
}

TEST_CASE("ranks on several devices reduce as ranks on one do, whether these reach each other") {
  const Way way = test::kTsan ? Way::kControl : GENERATE(Way::kControl, Way::kSplit, Way::kId);
  const std::int64_t d = test::kInstrumented ? 500 : 5000;
  const bool reach = GENERATE(true, false);
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const test::Devices devices(reach ? 2 : 4, reach);
  const int n = 4;
  std::vector<test::Bytes> x;
  for (int i = 0; i < n; ++i) x.push_back(test::random_vector(i, d, DType::kFloat32));
  for (const char* text : {"median", "geometric_median"}) {
    CAPTURE(text, reach, to_text(algorithm));
    const Rule rule = Rule::parse(text);
    const auto want = test::expected_of(x, d, DType::kFloat32, rule);
    std::vector<test::Bytes> out(x);
    run_nccl(
        n,
        [&](NcclRank& rank) {
          const auto self = static_cast<std::size_t>(rank.transport->rank());
          Communicator communicator(rank.transport, {.algorithm = algorithm});
          const Report report =
              communicator.all_reduce(out[self].data(), d, DType::kFloat32, rule).report();
          expect(report.n == n, "no report");
        },
        way);
    for (const auto& bytes : out) CHECK(bytes == out[0]);
    if (rule.kind == kind_of<rules::Median>) CHECK(out[0] == want.out);
  }
}

TEST_CASE("a thread that has chosen no device can reduce, wait and end without a second context") {
  const bool planned = GENERATE(false, true);
  const bool aborts = GENERATE(false, true);
  const CommunicatorOptions options{.algorithm = Algorithm::kSketched, .planned = planned};
  const test::Devices devices(2);
  const auto in_new_thread = [](const std::function<void()>& body) { Thread(body).join(); };
  std::vector<std::vector<float>> x{{1, 1}, {2, 2}, {3, 3}};
  const auto body = [&](NcclRank& rank) {
    float* const own = x[static_cast<std::size_t>(rank.transport->rank())].data();
    auto communicator = std::make_unique<Communicator>(rank.transport, options);
    const auto reduce = [&] {
      return communicator->all_reduce(own, 2, DType::kFloat32, Rule::parse("mean"));
    };
    in_new_thread([&] { reduce().report(); });
    auto event = rank.device->record_event();
    in_new_thread([&] { std::exchange(event, nullptr)->wait(); });
    in_new_thread([&] {
      if (aborts) rank.transport->abort();
      communicator.reset();
      rank.device.reset();
      rank.transport.reset();
    });
  };
  run_nccl(3, body, Way::kControl, std::chrono::seconds(60), options);
  CHECK(x == std::vector(3, std::vector<float>{2, 2}));
}

}  // namespace
}  // namespace byzccl::nccl_devices_test
