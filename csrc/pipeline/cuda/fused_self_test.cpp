// SPDX-License-Identifier: MIT
// The self-test of the fused kernels. A driver may report peer access that does not work, for
// example over PCIe with ACS or an IOMMU, so only a real transfer shows that the kernels can run.
//
// Every rank knows the vectors of all ranks, and so can compute the expected result with the
// kernels of the message path. In the fused reduction each rank then reads from and writes to every
// peer.

#include <algorithm>
#include <byzccl/cuda.hpp>
#include <byzccl/error.hpp>
#include <byzccl/pause.hpp>
#include <cstdint>
#include <random>
#include <utility>
#include <vector>

#include "csrc/pipeline/cuda/fused_rank.hpp"

namespace byzccl::cuda {
namespace {

/// One tile of rules::Grid, so that every rank owns a shard.
constexpr std::int64_t kColumnsPerRank = 1024;

/// The same values on every rank.
std::vector<float> test_pattern(std::size_t count) {
  std::minstd_rand random;
  std::vector<float> values(count);
  for (float& value : values) value = static_cast<float>(random() % 65536) / 4096 - 8;
  return values;
}

/// Waits for the stream.
std::vector<std::byte> read_bytes(const void* from, std::size_t bytes, cudaStream_t stream) {
  const BesideCaptures beside;
  std::vector<std::byte> to(bytes);
  check(cudaMemcpyAsync(to.data(), from, bytes, cudaMemcpyDeviceToHost, stream), "cudaMemcpyAsync");
  synchronize(stream);
  return to;
}

bool ends_by(const StreamPair& streams, Deadline deadline) {
  Event end;
  end.record(streams.compute());
  while (!end.reached()) {
    if (Clock::now() > deadline) return false;
    streams.poll_interrupt();
    pause_for(std::chrono::microseconds(100));
  }
  return true;
}

/// The fewest multiprocessors among the ranks' devices. Each holds at least one block of a fused
/// kernel, and the number reflects the limits of MPS and MIG.
int fewest_multiprocessors(const Gather& gather) {
  int own = 0;
  check(cudaDeviceGetAttribute(&own, cudaDevAttrMultiProcessorCount, current_device()),
        "cudaDeviceGetAttribute");
  return std::ranges::min(gather_all(own, gather));
}

}  // namespace

std::chrono::milliseconds& self_test_limit() {
  static std::chrono::milliseconds limit = std::chrono::seconds(2);
  return limit;
}

bool passes_self_test(
    FusedReducer& reducer, std::chrono::milliseconds limit, bool needs_nvlink,
    const std::function<std::span<const std::byte>(std::span<const std::byte>)>& gather,
    const JobRanks& job_ranks) {
  reducer.set_limit(limit);
  const Gather among_ranks(gather, job_ranks);
  return (needs_nvlink ? reducer.self_test_over_nvlink(among_ranks)
                       : reducer.self_test(among_ranks))
      .empty();
}

std::string FusedRank::self_test(const Gather& gather) {
  if (!tested_) tested_ = run_self_test(gather);
  return *tested_;
}

std::string FusedRank::self_test_over_nvlink(const Gather& gather) {
  if (ranks_ > kernels::kFusedRanks) return self_test(gather);  // It refuses so many at once.
  if (!missing_nvlink_) missing_nvlink_ = find_missing_nvlink(rank_, gather);
  return missing_nvlink_->empty() ? self_test(gather) : *missing_nvlink_;
}

std::string FusedRank::run_self_test(const Gather& gather) {
  if (ranks_ > kernels::kFusedRanks) {
    return concat("there are more than ", kernels::kFusedRanks, " ranks");
  }
  const std::size_t bytes =
      kernels::control_bytes() + static_cast<std::size_t>(ranks_) * kColumnsPerRank * sizeof(float);
  std::string reason = share(bytes, bytes, gather);
  if (!reason.empty()) return reason;
  const std::string own = reduce_pattern(gather);
  // A failed test leaves a fault behind, which must not fail the calls that use messages.
  if (!own.empty()) signals_->set_control(nullptr);
  reason = first_failure(own, gather);
  if (!reason.empty()) return "the self-test failed on " + reason;
  return "";
}

std::string FusedRank::reduce_pattern(const Gather& gather) {
  const cudaStream_t stream = streams_->compute();
  const int n = ranks_;
  const std::int64_t d = n * kColumnsPerRank;
  const std::size_t bytes = static_cast<std::size_t>(d) * sizeof(float);
  const Rule rule = Rule::parse("mda(f=0)");  // It measures all vectors, and averages them.

  const std::vector<float> pattern = test_pattern(static_cast<std::size_t>(n * d));
  const std::shared_ptr<void> memory = streams_->allocate((n + 1) * bytes);
  const auto row = [&](int i) { return static_cast<float*>(memory.get()) + i * d; };
  {
    const BesideCaptures beside;
    check(cudaMemcpyAsync(row(0), pattern.data(), n * bytes, cudaMemcpyHostToDevice, stream),
          "cudaMemcpyAsync");
    synchronize(stream);
  }
  std::vector<const void*> rows(static_cast<std::size_t>(n));
  for (int i = 0; i < n; ++i) rows[i] = row(i);
  const std::vector<double> distances =
      explain(rows, d, DType::kFloat32, rule, row(n), stream).read().distances;
  const std::vector<std::byte> expected = read_bytes(row(n), bytes, stream);

  // The ranks leave this gather together, so the limit covers only the kernels.
  most_blocks_ = std::clamp(fewest_multiprocessors(gather), 1, kernels::kFusedBlocks);
  const Deadline deadline = Clock::now() + self_test_limit();
  std::string late =
      concat("the GPUs did not reach each other within ", self_test_limit().count(), " ms");
  FusedDecision decision;
  std::string failure;
  const auto limit = std::exchange(limit_, self_test_limit());
  try {
    decision = all_reduce(
        {.plan = plan(rule, n), .path = FusedPath::kKernel, .x = row(rank_), .d = d}, nullptr);
    if (!ends_by(*streams_, deadline)) failure = late;
  } catch (const CudaError& error) {
    failure = error.what();
  }
  limit_ = limit;
  if (!failure.empty()) {
    signals_->abort();
    return failure;
  }

  const auto fault = read_bytes(signals_->fault_word(), sizeof(unsigned), stream);
  if (fault != std::vector<std::byte>(sizeof(unsigned))) return late;
  const std::span<const std::byte> expected_distances = std::as_bytes(std::span(distances));
  const bool same =
      read_bytes(row(rank_), bytes, stream) == expected &&
      std::ranges::equal(read_bytes(decision.distances.get(), expected_distances.size(), stream),
                         expected_distances);
  // `doctor --selftest` recognizes this text.
  return same ? "" : "the result differs from that of the message path";
}

}  // namespace byzccl::cuda
