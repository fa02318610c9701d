// SPDX-License-Identifier: MIT
// The checksum (digest) of a vector; the CPU version is csrc/device/cpu/digest.cpp. The sums are
// integers, so they match the host's however the threads divide the words.

#include <algorithm>
#include <bit>
#include <byzccl/rules/digest.hpp>
#include <byzccl/rules/exact.hpp>
#include <type_traits>

#include "kernels/device/block.cuh"
#include "kernels/device/column_words.cuh"
#include "kernels/device/elements.cuh"
#include "kernels/device/flag.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/vector_table.cuh"
#include "kernels/launch.hpp"
#include "kernels/replica_sums.hpp"

namespace byzccl::kernels {
namespace {

// -------------------------------------------------------------------------------------------------
// kernels

constexpr int kThreads = 256;
/// The maximum number of blocks per vector. Each block ends with atomic additions to the same sums.
constexpr std::int64_t kBlocks = 512;
/// Pairs of words that each thread has in flight. With kBlocks blocks, these 64 bytes per thread
/// exceed the bandwidth-delay product.
constexpr int kPairs = 4;

struct alignas(16) DigestWords {
  std::uint64_t word[rules::kDigestWords];
};

struct Add {
  __device__ rules::DigestSums operator()(const rules::DigestSums& a,
                                          const rules::DigestSums& b) const {
    return {a.words + b.words, a.odd + b.odd};
  }
};

/// The terms of a pair of words, the first of which is word `index` of the vector.
__device__ std::uint64_t terms_of(const DigestWords& pair, std::uint64_t index) {
  return rules::digest_term(pair.word[0], index) + rules::digest_term(pair.word[1], index + 1);
}

/// Counts the elements that are not finite. If there is none, that takes one instruction for each
/// register.
template <class T>
__device__ unsigned count_odd(const DigestWords (&pairs)[kPairs]) {
  using W = std::conditional_t<sizeof(T) == 2, PairWord<T>, WideWord<T>>;
  FiniteCheck<W> check;
#pragma unroll
  for (const DigestWords& pair : pairs) {
    const auto words = std::bit_cast<Pack<W, kWidest<W>>>(pair);
#pragma unroll
    for (const W& word : words.value) check.add(word);
  }
  if (check.passes()) return 0;
  unsigned odd = 0;
#pragma unroll
  for (const DigestWords& pair : pairs) {
    const auto elements = std::bit_cast<PackedWords<T, kWidest<T>>>(pair);
#pragma unroll
    for (int v = 0; v < kWidest<T>; ++v) odd += !rules::is_finite(elements[v]);
  }
  return odd;
}

/// Adds to `sums`, which must start at zero, and copies x to `copy` unless that is null. The
/// calling block is one of `blocks` that share x.
template <class T>
__device__ void add_digest(const T* x, std::int64_t columns, rules::DigestSums* sums, T* copy,
                           std::int64_t block, std::int64_t blocks) {
  constexpr int V = kWidest<T>;
  using P = Pack<T, V>;
  constexpr std::int64_t kApart = std::int64_t{kThreads} * V;  // stride between a thread's pairs
  constexpr std::uint64_t kWordsApart = std::uint64_t{kThreads} * rules::kDigestWords;
  const bool aligned = is_aligned<P>(x);
  rules::DigestSums own;
  for (std::int64_t first = block * kPairs * kApart + std::int64_t{threadIdx.x} * V;
       first < columns; first += blocks * kPairs * kApart) {
    const std::uint64_t index = static_cast<std::uint64_t>(first) / (V / rules::kDigestWords);
    DigestWords pairs[kPairs];
    if (aligned && first + (kPairs - 1) * kApart + V <= columns) {
#pragma unroll
      for (int k = 0; k < kPairs; ++k) pairs[k] = load_whole<DigestWords>(x + first + k * kApart);
#pragma unroll
      for (int k = 0; k < kPairs; ++k) own.words += terms_of(pairs[k], index + k * kWordsApart);
    } else {
#pragma unroll
      for (int k = 0; k < kPairs; ++k) {
        const std::int64_t column = first + k * kApart;
        pairs[k] = std::bit_cast<DigestWords>(load<T, V>(x + column, columns - column));
      }
#pragma unroll
      for (int k = 0; k < kPairs; ++k) {
        if (first + k * kApart < columns) own.words += terms_of(pairs[k], index + k * kWordsApart);
      }
    }
    own.odd += count_odd<T>(pairs);
    if (copy == nullptr) continue;
#pragma unroll
    for (int k = 0; k < kPairs; ++k) {
      const std::int64_t column = first + k * kApart;
      if (column < columns) store(std::bit_cast<P>(pairs[k]), copy + column, columns - column);
    }
  }
  own = reduce_block<kThreads>(own, Add());
  if (threadIdx.x != 0) return;
  add_to(sums->words, own.words);
  add_to(sums->odd, own.odd);
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    digest_kernel(const T* x, std::int64_t columns, rules::DigestSums* sums, T* copy) {
  add_digest(x, columns, sums, copy, blockIdx.x, gridDim.x);
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    digests_kernel(const __grid_constant__ VectorTable<const void*> table,
                   rules::DigestSums* sums) {
  const auto own = table.share();
  add_digest<T>(static_cast<const T*>(own.vector.x), own.vector.d, sums + own.vector.index, nullptr,
                own.block, own.blocks);
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    clear_odd_kernel(T* x, std::int64_t columns, const rules::DigestSums* sums) {
  if (sums->odd == 0) return;
  constexpr int V = kWidest<T>;
  for (std::int64_t column = (std::int64_t{blockIdx.x} * kThreads + threadIdx.x) * V;
       column < columns; column += std::int64_t{gridDim.x} * kThreads * V) {
    store<T, V>(Pack<T, V>{}, x + column, columns - column);
  }
}

template <class T>
LaunchShape shape(std::int64_t columns) {
  constexpr std::int64_t kBlockColumns = std::int64_t{kThreads} * kPairs * kWidest<T>;
  return {.blocks = std::min(kBlocks, (columns + kBlockColumns - 1) / kBlockColumns),
          .threads = kThreads};
}

}  // namespace

// -------------------------------------------------------------------------------------------------
// launchers

void digest(const void* x, std::int64_t columns, DType dtype, rules::DigestSums* sums, void* copy,
            cudaStream_t stream) {
  if (columns == 0) return;
  with_dtype(dtype, [&]<class T>(Type<T>) {
    LaunchShape blocks = shape<T>(columns);
    blocks.shared = sizeof(ReduceShared<rules::DigestSums, kThreads>);
    launch("digest", digest_kernel<T>, blocks, stream, static_cast<const T*>(x), columns, sums,
           static_cast<T*>(copy));
  });
}

void digests(std::span<const VectorView> vectors, rules::DigestSums* sums, cudaStream_t stream) {
  constexpr std::int64_t kDigestedBytes = sizeof(DigestWords) * kThreads * kPairs;
  for_each_table(vectors, kDigestedBytes, kBlocks,
                 [&]<class T>(Type<T>, const VectorTable<const void*>& table) {
                   const LaunchShape grid{table.blocks(), kThreads,
                                          sizeof(ReduceShared<rules::DigestSums, kThreads>)};
                   launch("digests", digests_kernel<T>, grid, stream, table, sums);
                 });
}

void clear_odd(void* x, std::int64_t columns, DType dtype, const rules::DigestSums* sums,
               cudaStream_t stream) {
  if (columns == 0) return;
  with_dtype(dtype, [&]<class T>(Type<T>) {
    launch("clear_odd", clear_odd_kernel<T>, shape<T>(columns), stream, static_cast<T*>(x), columns,
           sums);
  });
}

}  // namespace byzccl::kernels
