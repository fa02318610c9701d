// SPDX-License-Identifier: MIT
// Ranks that are processes and share one device. A GPU time-slices the kernels of different
// processes, so each waits while another is paused. That is slow, but the bits must be right.

#include <byzccl/cuda.hpp>
#include <chrono>
#include <cstring>
#include <span>
#include <string>
#include <vector>

#include "kernels/fused/launch_fused.hpp"
#include "support/catch.hpp"
#include "tests/cuda/support/device_rows.hpp"
#include "tests/cuda/support/fused_bits.hpp"
#include "tests/cuda/support/processes.hpp"

namespace byzccl::fused_processes_test {
namespace {

using kernels::FusedShape;
using test::Row;

constexpr int kRanks = 3;
constexpr std::int64_t kColumns = 3 * 1024 + 5;
constexpr std::size_t kVector = 16 << 10;  ///< bytes reserved for a vector in a rank's block

/// The memory blocks of all ranks. Each holds the control counters, the vector, then the output.
class Blocks {
 public:
  Blocks(int rank, const Gather& gather, cudaStream_t stream) : rank_(rank) {
    const std::size_t bytes = control() + 2 * kVector;
    void* own = nullptr;
    cuda::check(cudaMalloc(&own, bytes), "cudaMalloc");
    cuda::check(cudaMemsetAsync(own, 0, bytes, stream), "cudaMemsetAsync");
    cuda::synchronize(stream);
    cudaIpcMemHandle_t handle{};
    cuda::check(cudaIpcGetMemHandle(&handle, own), "cudaIpcGetMemHandle");
    const std::span<const std::byte> all = gather(std::as_bytes(std::span(&handle, 1)));
    for (int peer = 0; peer < kRanks; ++peer) {
      std::memcpy(&handle, all.data() + static_cast<std::size_t>(peer) * sizeof handle,
                  sizeof handle);
      void* block = own;
      if (peer != rank) {
        cuda::check(cudaIpcOpenMemHandle(&block, handle, cudaIpcMemLazyEnablePeerAccess),
                    "cudaIpcOpenMemHandle");
      }
      blocks_.push_back(static_cast<std::byte*>(block));
    }
  }

  std::vector<void*> at(std::size_t offset) const {
    std::vector<void*> places;
    for (std::byte* const block : blocks_) places.push_back(block + offset);
    return places;
  }
  static std::size_t control() { return (kernels::control_bytes() + 63) / 64 * 64; }
  void* own(std::size_t offset) const { return blocks_[static_cast<std::size_t>(rank_)] + offset; }

 private:
  const int rank_;
  std::vector<std::byte*> blocks_;
};

/// @return the reason for a failure, or an empty string
std::string reduce(int rank, const Gather& gather) {
  const cuda::Stream stream;
  const Blocks blocks(rank, gather, stream.get());
  const auto control = blocks.at(0);
  const auto vectors = blocks.at(Blocks::control());
  const std::vector<const void*> x(vectors.begin(), vectors.end());
  const auto out = blocks.at(Blocks::control() + kVector);
  const std::vector<Row> rows = test::random_stack(kRanks, kColumns, DType::kFloat32, 3, 0);
  const Row& own = rows[static_cast<std::size_t>(rank)];
  test::write(blocks.own(Blocks::control()), own.data(), own.bytes(), stream.get());
  for (const char* text : {"krum(f=0)", "median", "cge(f=0)"}) {
    const Rule rule = Rule::parse(text);
    const Row want = test::aggregated(rows, kColumns, DType::kFloat32, rule);
    for (const FusedShape shape : {FusedShape::kSharded, FusedShape::kRing, FusedShape::kOneShot}) {
      kernels::FusedCall call{.plan = plan(rule, kRanks),
                              .shape = shape,
                              .rank = rank,
                              .d = kColumns,
                              .x = x,
                              .out = out,
                              .control = control,
                              .most_blocks = 2,
                              .limit = std::chrono::seconds(60)};
      const auto memory = cuda::allocate(kernels::fused_bytes(call), stream.get());
      call.memory = memory.get();
      const auto outcome = test::upload(std::vector<rules::Outcome>(1), stream.get());
      call.outcome = static_cast<rules::Outcome*>(outcome.get());
      gather(std::as_bytes(std::span(&rank, 1)));  // no rank may write an output that is being read
      kernels::fused_all_reduce(call, stream.get());
      cuda::synchronize(stream.get());
      const auto fault = test::download<unsigned>(
          kernels::fault_word(control[static_cast<std::size_t>(rank)]), 1, stream.get());
      gather(std::as_bytes(std::span(&rank, 1)));  // all outputs are complete
      Row got(kColumns, DType::kFloat32);
      test::read(got.data(), out[static_cast<std::size_t>(rank)], got.bytes(), stream.get());
      if (fault.front() != 0 || !got.same_bits(want)) {
        return concat(text, ", shape ", static_cast<int>(shape), ": fault ", fault.front());
      }
    }
  }
  return "";
}

TEST_CASE("kernels of processes that share a device reduce together") {
  CHECK(test::run_processes(kRanks, reduce) == "");
}

}  // namespace
}  // namespace byzccl::fused_processes_test
