// SPDX-License-Identifier: MIT
// The memory of a ring on emulated GPUs.

#include "csrc/pipeline/ring_memory.hpp"

#include <algorithm>
#include <byzccl/cuda.hpp>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/fused.hpp"
#include "csrc/device/row_counts.hpp"
#include "csrc/pipeline/votes.hpp"
#include "support/catch.hpp"
#include "support/scattered.hpp"
#include "tests/cuda/support/ledger.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::ring_memory_test {
namespace {

constexpr int kRanks = 6;
/// Each shard has three tiles and is a segment, whose table is as large as a vector.
constexpr std::int64_t kColumns = std::int64_t{kRanks} * 3 * 1024;

/// Counts the tables that one stream has at the same time.
class Tables final : public cuda::Memory {
 public:
  void* take(std::size_t bytes, CUstream_st* stream) override {
    void* const memory = ledger_.take(bytes, stream);
    if (bytes != kColumns * sizeof(float)) return memory;
    const std::lock_guard lock(mutex_);
    out_[stream].push_back(memory);
    most = std::max(most, out_[stream].size());
    return memory;
  }
  void give_back(void* memory, CUstream_st* stream) noexcept override {
    const std::lock_guard lock(mutex_);
    for (auto& [owner, tables] : out_) std::erase(tables, memory);
    ledger_.give_back(memory, stream);
  }

  std::size_t most = 0;

 private:
  test::Ledger ledger_;
  std::mutex mutex_;
  std::map<CUstream_st*, std::vector<void*>> out_;
};

std::vector<test::Scattered> scatter(CommunicatorOptions options, const test::Scatter& call) {
  options.chunk_bytes = 4096;
  options.fused = Fused::kNever;
  std::vector<test::Scattered> results(kRanks);
  test::run_nccl(kRanks, [&](test::NcclRank& rank) {
    Communicator communicator(rank.transport, options);
    results[communicator.rank()] = test::scatter(communicator, call);
  });
  return results;
}

TEST_CASE("a reduce-scatter over a ring keeps one segment, beside two in flight") {
  struct Case {
    const char* rule;
    bool filters;
    std::size_t tables;
  };
  // Under TSan a case takes up to minutes, and the other rules start no other threads.
#if defined(__SANITIZE_THREAD__)
  const Case tested = GENERATE(Case{"krum(f=1)", false, 3}, Case{"clipped_mean(f=1)", true, 3});
#else
  const Case tested =
      GENERATE(Case{"krum(f=1)", false, 3}, Case{"median", false, 3}, Case{"arc+median", false, 3},
               Case{"bucketing(s=2)+nnm+median", false, 3}, Case{"geometric_median(f=1)", true, 3},
               Case{"clipped_mean(f=1)", true, 3}, Case{"arc+trimmed_mean(f=1)", true, 3},
               // These sums depend on a decision, so all segments are measured again.
               Case{"arc+krum(f=1)", false, kRanks}, Case{"aksel(f=1)", true, kRanks});
#endif
  CAPTURE(tested.rule, tested.filters);
  const test::Scatter call{tested.rule, kColumns, tested.filters};
  const std::vector<test::Scattered> sharded = scatter({}, call);
  const test::MemoryScope<Tables> tables;
  CHECK_NOTHROW(test::expect_same(scatter({.algorithm = Algorithm::kRing}, call), sharded));
  CHECK(tables->most == tested.tables);
}

TEST_CASE("a ring gives the bits of sharded if a rank's columns lie in several segments") {
  const Integrity integrity = GENERATE(Integrity::kNone, Integrity::kChecked);
  const test::Scatter call{"geometric_median(f=1)", kRanks * std::int64_t{2'501},
                           integrity == Integrity::kChecked, DType::kBFloat16};
  CHECK_NOTHROW(test::expect_same(
      scatter({.algorithm = Algorithm::kRing, .integrity = integrity}, call), scatter({}, call)));
}

// Under TSan each lane is a thread, and this case has too many.
#if !defined(__SANITIZE_THREAD__)
TEST_CASE("a pair's sum has the same bits among all numbers of rows that are said to sum alike") {
  constexpr int kMostRows = 66;
  constexpr std::int64_t kTile = 8192;  // The numbers of rows cut it into different strips.
  const DType dtype = GENERATE(DType::kFloat32, DType::kBFloat16, DType::kFloat64);
  const std::vector<test::Bytes> x = test::random_vectors(3, kTile, dtype);
  const std::unique_ptr<Device> gpu = cuda::make_device(nullptr);
  const std::unique_ptr<Device> cpu = make_cpu_device();
  for (Device* const device : {gpu.get(), cpu.get()}) {
    double before = 0;
    int rows_before = 0;
    for (const int rows : {2, 7, 8, 9, 14, 15, 16, 17, 32, 33, kMostRows}) {
      // The pair moves with the number of rows, as it does if a voter is removed.
      std::vector<const void*> all(rows, x[2].data());
      all[rows / 2 - 1] = x[0].data();
      all[rows - 1] = x[1].data();
      std::vector<double> sums(rules::pair_count(rows));
      device->pairwise_distances(plan(Rule(), rows), {}, {all, kTile, dtype}, kTile, sums.data());
      double sum = 0;
      device->read(&sum, &sums[rules::pair_index(rows / 2 - 1, rows - 1, rows)], sizeof sum);
      CAPTURE(device->kind(), dtype, rows);
      CHECK(sum > 0);
      if (rows_before > 0 && sums_pairs_alike(*device, rows_before, rows)) CHECK(sum == before);
      before = sum;
      rows_before = rows;
    }
  }
}
#endif

TEST_CASE("if a ring's buffers do not fit on the device, the error has their size and the remedy") {
  const Fused fused = GENERATE(Fused::kNever, Fused::kRequire);
  const CommunicatorOptions options{.algorithm = Algorithm::kRing, .fused = fused};
  const bool is_fused = fused == Fused::kRequire;
  const test::Devices devices(is_fused ? 3 : 1);
  const test::MemoryScope ledger;
  ledger->max_bytes = std::size_t{5} << 20;
  std::vector<std::string> messages(3);
  const auto reduce = [&](test::NcclRank& rank) {
    Communicator communicator(rank.transport, options);
    std::vector<float> x(500'000);
    messages[communicator.rank()] = test::message_of<test::LedgerFull>(
        [&] { communicator.all_reduce(x.data(), std::ssize(x), Rule::parse("krum(f=0)")).wait(); });
  };
  test::run_nccl(3, reduce, test::Way::kControl, std::chrono::seconds(60), options);
  for (const std::string& message : messages) {
    CAPTURE(message);
    // The kernel's buffers include its partial sums.
    const std::string expected =
        concat("buffers of at least ", is_fused ? 7 : 6,
               " MiB could not be allocated. Use the algorithm \"sharded\"");
    CHECK(message.find(expected) != std::string::npos);
  }
}

TEST_CASE("a failure of the device is not mistaken for a lack of memory") {
  const auto message_after = [](cudaError_t error) {
    return test::message_of<CudaError>(
        [&] { allocate_for_ring(1, [&] { cuda::check(error, "cudaMallocFromPoolAsync"); }); });
  };
  CHECK(message_after(cudaErrorMemoryAllocation).starts_with("the ring's buffers"));
  CHECK(message_after(cudaErrorInvalidValue).starts_with("cudaMallocFromPoolAsync failed"));
}

TEST_CASE("a large reduce-scatter over a ring is left to messages, unlike an all-reduce") {
  constexpr std::int64_t kLarge = std::int64_t{12} << 20;
  const CommunicatorOptions options{.algorithm = Algorithm::kRing, .fused = Fused::kRequire};
  const test::Devices devices(3);
  const auto prepare = [&](test::NcclRank& rank) {
    Communicator communicator(rank.transport, options);
    const Rule rule = Rule::parse("krum(f=0)");
    float x = 1;
    communicator.all_reduce(&x, 1, rule).wait();  // It shares the memory that a ring needs.
    const Gather alone([](std::span<const std::byte> own) { return own; });  // It is not called.
    const auto refusal = [&](std::int64_t d, std::int64_t part) {
      const FusedVector vector{.plan = plan(rule, 3),
                               .algorithm = Algorithm::kRing,
                               .d = d,
                               .most_shared = kLarge * sizeof(float),
                               .part = part};
      return rank.device->fused()->prepare(vector, alone);
    };
    test::expect(refusal(kLarge, kLarge / 3) == "messages need less memory", "large");
    test::expect(refusal(kLarge / 2, kLarge / 6).empty(), "small");
    test::expect(refusal(kLarge, 0).empty(), "all-reduce");
  };
  CHECK_NOTHROW(test::run_nccl(3, prepare, test::Way::kControl, std::chrono::seconds(60), options));
}

}  // namespace
}  // namespace byzccl::ring_memory_test
