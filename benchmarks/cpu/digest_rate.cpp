// SPDX-License-Identifier: MIT
// Compares one thread's checksum throughput with its read throughput. Run it by hand.

#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <vector>

#include "benchmarks/common/stopwatch.hpp"
#include "benchmarks/cpu/rates.hpp"
#include "csrc/integrity/digest.hpp"

int main() {
  const byzccl::integrity::Digester digest(1);
  for (const std::size_t kib : {16, 256, 4096, 65536}) {
    const std::vector<std::byte> message(kib * 1024, std::byte{7});
    const auto size = static_cast<double>(message.size());
    std::uint64_t sink = 0;
    const auto work = [&] { sink += digest(0, message.data(), message.size()).lanes[0]; };
    const double best = byzccl::bench::time_of(work, {.least = 5, .seconds = 0.5}).best;
    const void* const row = message.data();
    const double read = byzccl::bench::read_rate({&row, 1}, message.size(), 1, 20);
    std::printf("%6zu KiB: digest %5.1f GB/s, read %5.1f GB/s%s\n", kib, 1e-9 * size / best,
                1e-9 * read, sink == 0 ? " " : "");
  }
}
