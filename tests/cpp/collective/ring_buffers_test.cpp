// SPDX-License-Identifier: MIT
// The memory of a ring on the CPU.

#include <algorithm>
#include <atomic>
#include <memory>
#include <new>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/scattered.hpp"
#include "support/scripted_transport.hpp"
#include "support/wrapped_device.hpp"

namespace byzccl::ring_buffers_test {
namespace {

constexpr std::size_t kMebibyte = std::size_t{1} << 20;

/// A device with only so many bytes.
class SmallDevice final : public test::WrappedDevice {
 public:
  explicit SmallDevice(std::size_t bytes) : capacity_(bytes) {}

  std::shared_ptr<void> allocate(std::size_t bytes) override {
    if (*used_ + bytes > capacity_) throw std::bad_alloc();
    *used_ += bytes;
    std::shared_ptr<void> memory = WrappedDevice::allocate(bytes);
    void* const at = memory.get();
    return {at, [used = used_, bytes, kept = std::move(memory)](void*) { *used -= bytes; }};
  }

 private:
  const std::size_t capacity_;
  const std::shared_ptr<std::atomic<std::size_t>> used_ =
      std::make_shared<std::atomic<std::size_t>>(0);
};

test::Script with_memory(std::size_t bytes) {
  return {.make_device = [bytes] { return std::make_shared<SmallDevice>(bytes); }};
}

std::vector<test::Scattered> scatter(const test::Transports& ends, Algorithm algorithm,
                                     const test::Scatter& call) {
  std::vector<test::Scattered> results(ends.size());
  test::run(ends, {.algorithm = algorithm}, [&](Communicator& communicator) {
    results[communicator.rank()] = test::scatter(communicator, call);
  });
  return results;
}

TEST_CASE("a reduce-scatter over a ring of six ranks takes less than four copies of the vector") {
  constexpr int kRanks = 6;
  // Each shard fills a segment, and the ranks' columns begin in the middle of tiles.
  constexpr std::int64_t kColumns = kRanks * std::int64_t{1'100'001};
  const test::Scatter call =
      GENERATE(test::Scatter{"krum(f=1)", kColumns, true}, test::Scatter{"median", kColumns});
  CAPTURE(call.rule);
  test::Transports ends = local_transports(kRanks);
  for (auto& end : ends) end = test::scripted(end, with_memory(kColumns * sizeof(float) * 7 / 2));
  CHECK_NOTHROW(test::expect_same(scatter(ends, Algorithm::kRing, call),
                                  scatter(local_transports(kRanks), Algorithm::kSharded, call)));
}

TEST_CASE("sums that a ring takes before the filter removes a voter give the bits of sharded") {
  const std::string rule = GENERATE(
      "krum(f=2)", "mda(f=1)", "bulyan(f=1)", "geometric_median(f=2)", "cge(f=2)", "aksel(f=2)",
      "clipped_mean(f=2)", "centered_clipping(f=2, tau=1)", "nnm+trimmed_mean(f=2)",
      "arc+trimmed_mean(f=2)", "clip(tau=50)+median", "clip(tau=50)+krum(f=2)",
      "bucketing(s=2)+krum(f=1)", "bucketing(s=2)+arc+median", "bucketing(s=2)+median");
  const auto [dtype, absent] =
      GENERATE(std::pair(DType::kFloat32, -1), std::pair(DType::kBFloat16, 0));
  CAPTURE(rule, absent);
  constexpr int kRanks = 10;
  const test::Scatter call{rule, kRanks * std::int64_t{1'501}, true, dtype, absent};
  CHECK_NOTHROW(test::expect_same(scatter(local_transports(kRanks), Algorithm::kRing, call),
                                  scatter(local_transports(kRanks), Algorithm::kSharded, call)));
}

TEST_CASE("if a ring's buffers do not fit, every rank learns their size and the remedy") {
  constexpr int kRanks = 3;
  test::Transports ends = local_transports(kRanks);
  ends[1] = test::scripted(ends[1], with_memory(kMebibyte));
  std::vector<std::string> messages(kRanks);
  test::run(ends, {.algorithm = Algorithm::kRing}, [&](Communicator& communicator) {
    std::vector<float> x(kMebibyte / sizeof(float));
    const auto reduce = [&] {
      communicator.all_reduce(x.data(), std::ssize(x), Rule::parse("krum(f=0)")).wait();
    };
    const int rank = communicator.rank();
    messages[rank] = rank == 1 ? test::message_of<std::bad_alloc>(reduce)
                               : test::message_of<TransportError>(reduce);
  });
  for (const std::string& message : messages) {
    CAPTURE(message);
    CHECK(message.find("buffers of at least 3 MiB could not be allocated. Use the algorithm "
                       "\"sharded\"") != std::string::npos);
  }
}

}  // namespace
}  // namespace byzccl::ring_buffers_test
