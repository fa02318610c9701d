// SPDX-License-Identifier: MIT
#include "benchmarks/cpu/suite.hpp"

#include <chrono>
#include <new>
#include <utility>

#include "benchmarks/common/values.hpp"
#include "csrc/device/cpu/loops.hpp"

namespace byzccl::bench {

Vectors::Vectors(const Shape& shape) {
  static constexpr std::align_val_t kPage{4096};
  // The extra 64 bytes stagger the rows' offsets within a page.
  const std::size_t stride = (shape.vector_bytes() + 63) / 64 * 64 + 64;
  memory.reset(static_cast<std::byte*>(::operator new((shape.n + 1) * stride, kPage)),
               [](std::byte* bytes) { ::operator delete(bytes, kPage); });
  for (int i = 0; i < shape.n; ++i) x.push_back(memory.get() + i * stride);
  out = memory.get() + shape.n * stride;
  cpu::parallel(shape.n, shape.n * shape.d, [&](std::int64_t i) {
    with_dtype(shape.dtype, [&]<class T>(Type<T>) {
      T* const row = reinterpret_cast<T*>(memory.get() + i * stride);
      for (std::int64_t c = 0; c < shape.d; ++c) row[c] = value_of<T>(static_cast<int>(i), c);
    });
  });
}

double time_best(State& state, const std::function<void()>& work) {
  return run_batch(state, 3, [&](std::int64_t count) {
    work();
    std::vector<double> seconds(count);
    for (double& each : seconds) {
      const auto begin = std::chrono::steady_clock::now();
      work();
      each = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
    }
    const Times times = times_of(std::move(seconds));
    state.counters["median_seconds"] = times.median;
    return times.best;
  });
}

}  // namespace byzccl::bench
