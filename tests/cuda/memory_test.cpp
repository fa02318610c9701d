// SPDX-License-Identifier: MIT
// Where the library allocates device memory, and what it reports about its build.

#include <atomic>
#include <byzccl/cuda.hpp>
#include <stdexcept>
#include <thread>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/cuda/stream_pair.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/ledger.hpp"

namespace byzccl::memory_test {
namespace {

TEST_CASE("Repeated calls keep all their scratch, and first calls a bounded amount") {
  /// Counts blocks without backing them with memory.
  struct Blocks final : cuda::Memory {
    void* take(std::size_t /*bytes*/, CUstream_st* /*stream*/) override {
      ++taken;
      ++held;
      return this;
    }
    void give_back(void* /*memory*/, CUstream_st* /*stream*/) noexcept override { --held; }
    int taken = 0;
    int held = 0;
  };
  const test::MemoryScope<Blocks> blocks;
  const auto cache = std::make_shared<cuda::ScratchCache>(std::make_shared<cuda::StreamPair>());
  const auto allocations_of = [&](bool is_repeated, std::size_t count, std::size_t mebibytes) {
    const cuda::ScratchCache::Use use(*cache, 0);
    is_repeated ? cache->mark_repeated() : cache->trim();
    std::vector<std::shared_ptr<void>> scratch(count);
    for (auto& block : scratch) block = cache->take(mebibytes << 20);
    return std::exchange(blocks->taken, 0);
  };
  // DDP's first step has one bucket, and its later steps have many.
  CHECK(allocations_of(false, 1, 2400) == 1);
  CHECK(blocks->held == 0);
  CHECK(allocations_of(false, 100, 24) == 100);
  CHECK(allocations_of(true, 100, 23) == 0);

  CHECK(allocations_of(true, 1, 2400) == 1);
  CHECK(allocations_of(false, 20, 128) == 20);
  CHECK(allocations_of(false, 1, 128) == 0);
  CHECK(blocks->held == 100 + 1 + 8);
  CHECK(allocations_of(true, 1, 2400) + allocations_of(true, 100, 24) == 0);

  cache->limit(std::size_t{256} << 20);  // as for plans that nobody has asked for
  CHECK(allocations_of(true, 1, 2400) == 0);
  CHECK(blocks->held == 10);
  CHECK(allocations_of(true, 10, 24) == 0);
  CHECK(allocations_of(true, 1, 2400) == 1);
  CHECK(blocks->held == 10);
}

TEST_CASE("All scratch comes from the memory that was set, and goes back to it") {
  const cuda::Stream stream;
  const std::int64_t d = test::kTsan ? 300 : 3000;
  std::vector<std::shared_ptr<void>> rows;
  std::vector<const void*> x;
  for (int i = 0; i < 9; ++i) {
    rows.push_back(cuda::allocate(d * sizeof(float), stream.get()));
    cuda::check(cudaMemsetAsync(rows.back().get(), i, d * sizeof(float), stream.get()), "memset");
    x.push_back(rows.back().get());
  }
  const auto out = cuda::allocate(d * sizeof(float), stream.get());
  const test::MemoryScope<> ledger;
  for (const char* text : {"krum(f=2)", "median", "clip(tau=3)+nnm(f=2)+bulyan(f=1)"}) {
    cuda::aggregate(x, d, DType::kFloat32, Rule::parse(text), out.get(), stream.get());
  }
  CHECK(ledger->taken > 10);
  CHECK(ledger->out() == 0);
  {
    const cuda::Explained explained =
        cuda::explain(x, d, DType::kFloat32, Rule::parse("krum(f=2)"), nullptr, stream.get());
    CHECK(ledger->out() > 0);  // D and the decision, until the report is read
    cuda::set_memory(nullptr);
    CHECK(explained.read().distances.size() == 81);
  }
  CHECK(ledger->out() == 0);
  CHECK(ledger->strange == 0);

  const int before = ledger->taken;
  cuda::aggregate(x, d, DType::kFloat32, Rule::parse("krum(f=2)"), out.get(), stream.get());
  CHECK(ledger->taken == before);
}

TEST_CASE("What the memory throws reaches the caller, and nothing is lost") {
  const cuda::Stream stream;
  const auto x = cuda::allocate(64, stream.get());
  const std::vector<const void*> rows(5, x.get());
  const test::MemoryScope<> ledger;
  for (ledger->max_bytes = 0; ledger->max_bytes < 4096; ledger->max_bytes += 64) {
    try {
      cuda::explain(rows, 16, DType::kFloat32, Rule::parse("krum(f=1)"), nullptr, stream.get());
    } catch (const std::length_error&) {
    }
    CHECK(ledger->out() == 0);
  }
  CHECK(ledger->strange == 0);
}

TEST_CASE("An event that is not reached yet leaves no error behind") {
  const cuda::Stream stream;
  std::atomic<bool> go = false;
  const auto hold = [](void* until) {
    while (!static_cast<std::atomic<bool>*>(until)->load()) std::this_thread::yield();
  };
  cuda::check(cudaLaunchHostFunc(stream.get(), hold, &go), "cudaLaunchHostFunc");
  cuda::Event event;
  event.record(stream.get());
  CHECK(!event.reached());
  CHECK(cudaGetLastError() == cudaSuccess);
  go = true;
  event.synchronize();
  CHECK(event.reached());
}

TEST_CASE("Messages go before computation") {
  const auto streams = std::make_shared<cuda::StreamPair>();
  int of_messages = 0;
  int of_computation = 0;
  cuda::check(cudaStreamGetPriority(streams->comm(), &of_messages), "cudaStreamGetPriority");
  cuda::check(cudaStreamGetPriority(streams->compute(), &of_computation), "cudaStreamGetPriority");
  CHECK(of_messages < of_computation);  // the lower number is the greater priority
  CHECK(of_computation < 0);            // and both take priority over the backward pass
}

TEST_CASE(
    "An allocator may use a communicator's streams after its end, and the next inherits them") {
  auto streams = std::make_shared<cuda::StreamPair>();
  const cudaStream_t compute = streams->compute();
  const cudaStream_t comm = streams->comm();
  streams.reset();
  REQUIRE(cuda_on_cpu::stream_exists(compute));
  REQUIRE(cuda_on_cpu::stream_exists(comm));
  test::Gate busy(comm);
  streams = std::make_shared<cuda::StreamPair>();
  CHECK(streams->compute() == compute);
  CHECK(streams->comm() != comm);
  CHECK(busy.open());
  cuda::synchronize(comm);
}

TEST_CASE("The build says what it was compiled with") {
  const cuda::Build build = cuda::build();
  CHECK(build.compiled_runtime == CUDART_VERSION);
  CHECK(build.runtime / 1000 == CUDART_VERSION / 1000);
  CHECK(!build.architectures.empty());
}

}  // namespace
}  // namespace byzccl::memory_test
