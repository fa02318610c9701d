// SPDX-License-Identifier: MIT
// Compares one thread's throughput when it sketches a vector with its read throughput.

#include <algorithm>
#include <byzccl/cpu.hpp>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <vector>

#include "benchmarks/common/stopwatch.hpp"
#include "benchmarks/cpu/rates.hpp"
#include "csrc/device/cpu/sketch.hpp"

int main() {
  using byzccl::DType;
  byzccl::set_threads(1);
  // The vector is far larger than the caches. 0x3c makes an ordinary number in every dtype.
  const std::vector<std::byte> x(std::size_t{400} << 20, std::byte{0x3c});
  const void* const row = x.data();
  std::vector<double> summary(byzccl::rules::kSummaryValues);
  std::printf(
      "| dtype | summary, GB/s | read, GB/s | share of the read rate |\n|---|---|---|---|\n");
  for (const DType dtype : {DType::kFloat32, DType::kFloat64, DType::kBFloat16, DType::kFloat16}) {
    const auto columns = static_cast<std::int64_t>(x.size() / byzccl::size_of(dtype));
    const auto work = [&] { byzccl::cpu::summarize({row, columns, dtype, 1}, summary.data()); };
    double rate = 0;
    double read = 0;
    for (int round = 0; round < 3; ++round) {  // Alternate, since the machine's speed drifts.
      const double best = byzccl::bench::time_of(work, {.least = 3, .seconds = 0.2}).best;
      rate = std::max(rate, static_cast<double>(x.size()) / best);
      read = std::max(read, byzccl::bench::read_rate({&row, 1}, x.size(), 1, 4));
    }
    std::printf("| %s | %.1f | %.1f | %.0f %% |\n", byzccl::to_text(dtype).data(), 1e-9 * rate,
                1e-9 * read, 100 * rate / read);
  }
}
