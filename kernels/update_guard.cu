// SPDX-License-Identifier: MIT
// Finds the largest absolute value in each of many vectors, and clears those that are not finite.
// A healthy gradient is read once. The CPU version is csrc/pipeline/update_guard.cpp.

#include "kernels/device/block.cuh"
#include "kernels/device/elements.cuh"
#include "kernels/device/flag.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/vector_table.cuh"
#include "kernels/update_guard.hpp"

namespace byzccl::kernels {
namespace {

constexpr int kGuardThreads = 256;
/// Each thread has so many loads of 16 bytes in flight.
constexpr int kGuardLoads = 4;
constexpr std::int64_t kGuardBlockBytes = std::int64_t{128} << 10;
/// The blocks for one vector. Those that clear are few, because they nearly always return at once.
constexpr std::int64_t kReadingBlocks = 1024, kClearingBlocks = 16;
constexpr std::uint64_t kInfinityBits = 0x7ff0000000000000;

struct Larger {
  template <class T>
  __device__ T operator()(T a, T b) const {
    return a < b ? b : a;
  }
};

template <class T>
__global__ void __launch_bounds__(kGuardThreads)
    find_largest_kernel(const __grid_constant__ VectorTable<const void*> table,
                        std::uint64_t* largest) {
  using Bits = rules::MagnitudeBits<T>;
  constexpr int V = kWidest<T>;
  using P = Pack<Bits, V>;
  const auto share = table.share();
  const auto* const x = static_cast<const Bits*>(share.vector.x);
  const std::int64_t d = share.vector.d;
  Bits own = 0;
  const auto take = [&](Bits bits) {
    own = Larger()(own, static_cast<Bits>(bits & rules::kWithoutSign<T>));
  };

  // A view into a bucket may begin anywhere, so single loads read up to the first aligned address.
  const auto offset = static_cast<int>(reinterpret_cast<std::uintptr_t>(x) % sizeof(P) / sizeof(T));
  const std::int64_t unaligned = (V - offset) % V, head = unaligned < d ? unaligned : d;
  const std::int64_t packs = (d - head) / V, tail = head + packs * V;
  const std::int64_t thread = std::int64_t{share.block} * kGuardThreads + threadIdx.x;
  const std::int64_t threads = std::int64_t{share.blocks} * kGuardThreads;
  if (thread < head) take(load_whole<Bits>(x + thread));
  if (tail + thread < d) take(load_whole<Bits>(x + tail + thread));
  for (std::int64_t first = thread; first < packs; first += kGuardLoads * threads) {
    P loaded[kGuardLoads];
#pragma unroll
    for (int k = 0; k < kGuardLoads; ++k) {
      const std::int64_t pack = first + k * threads;  // A repeated value changes no maximum.
      loaded[k] = load_whole<P>(x + head + (pack < packs ? pack : first) * V);
    }
#pragma unroll
    for (const P& pack : loaded) {
#pragma unroll
      for (const Bits bits : pack.value) take(bits);
    }
  }

  const std::int64_t of_block = reduce_block<kGuardThreads>(std::int64_t{own}, Larger());
  if (threadIdx.x != 0) return;
  const unsigned long long bits = rules::widen_magnitude<T>(static_cast<Bits>(of_block));
  const DeviceCounter total(reinterpret_cast<unsigned long long&>(largest[share.vector.index]));
  for (unsigned long long seen = 0; seen < bits;) {
    if (total.compare_exchange_strong(seen, bits, ::cuda::memory_order_relaxed)) break;
  }
}

__device__ bool is_update_skipped(const float* found_inf) {
  return found_inf != nullptr && *found_inf != 0;
}

template <class Bits>
__global__ void __launch_bounds__(kGuardThreads)
    clear_non_finite_kernel(const __grid_constant__ VectorTable<void*> table,
                            const std::uint64_t* largest, const float* found_inf) {
  const auto share = table.share();
  if (largest[share.vector.index] < kInfinityBits || is_update_skipped(found_inf)) return;
  for (std::int64_t i = std::int64_t{share.block} * kGuardThreads + threadIdx.x; i < share.vector.d;
       i += std::int64_t{share.blocks} * kGuardThreads) {
    static_cast<Bits*>(share.vector.x)[i] = 0;
  }
}

struct GradientKinds {
  unsigned non_finite = 0, zero = 0;
};

struct AddKinds {
  __device__ GradientKinds operator()(const GradientKinds& a, const GradientKinds& b) const {
    return {a.non_finite + b.non_finite, a.zero + b.zero};
  }
};

/// It runs as one block. The host may read the counts meanwhile, but never writes them.
__global__ void __launch_bounds__(kGuardThreads)
    count_update_kernel(const std::uint64_t* largest, unsigned vectors, bool begins_update,
                        const float* found_inf, GuardCounts* counts) {
  GradientKinds kinds;
  for (unsigned i = threadIdx.x; i < vectors; i += kGuardThreads) {
    kinds.non_finite += largest[i] >= kInfinityBits ? 1 : 0;
    kinds.zero += largest[i] == 0 ? 1 : 0;
  }
  kinds = reduce_block<kGuardThreads>(kinds, AddKinds());
  if (threadIdx.x != 0 || is_update_skipped(found_inf)) return;
  GuardCounts next = *counts;
  next.add(begins_update, kinds.non_finite > 0, 2 * kinds.zero > vectors);
  SystemFlag(counts->non_finite).store(next.non_finite, ::cuda::memory_order_relaxed);
  SystemFlag(counts->run).store(next.run, ::cuda::memory_order_relaxed);
  SystemFlag(counts->is_non_finite).store(next.is_non_finite, ::cuda::memory_order_relaxed);
  SystemFlag(counts->is_zero).store(next.is_zero, ::cuda::memory_order_relaxed);
}

}  // namespace

void find_largest(std::span<const VectorView> vectors, std::uint64_t* largest,
                  cudaStream_t stream) {
  const auto enqueue = [&]<class T>(Type<T>, const VectorTable<const void*>& table) {
    const LaunchShape grid{table.blocks(), kGuardThreads,
                           sizeof(ReduceShared<std::int64_t, kGuardThreads>)};
    launch("find_largest", find_largest_kernel<T>, grid, stream, table, largest);
  };
  for_each_table(vectors, kGuardBlockBytes, kReadingBlocks, enqueue);
}

void clear_non_finite(std::span<const GradientView> gradients, const std::uint64_t* largest,
                      const float* found_inf, cudaStream_t stream) {
  const auto enqueue = [&]<class T>(Type<T>, const VectorTable<void*>& table) {
    launch("clear_non_finite", clear_non_finite_kernel<rules::MagnitudeBits<T>>,
           {table.blocks(), kGuardThreads}, stream, table, largest, found_inf);
  };
  for_each_table(gradients, kGuardBlockBytes, kClearingBlocks, enqueue);
}

void count_update(std::span<const std::uint64_t> largest, bool begins_update,
                  const float* found_inf, GuardCounts* counts, cudaStream_t stream) {
  const LaunchShape grid{1, kGuardThreads, sizeof(ReduceShared<GradientKinds, kGuardThreads>)};
  launch("count_update", count_update_kernel, grid, stream, largest.data(),
         static_cast<unsigned>(largest.size()), begins_update, found_inf, counts);
}

}  // namespace byzccl::kernels
