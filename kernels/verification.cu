// SPDX-License-Identifier: MIT
// Copies the operands of an operator, compares two of its results, and computes single elements of
// a matrix product in float64. The kernels only measure. The host reads their few bytes later, and
// decides what is wrong.

#include <algorithm>
#include <byzccl/verification.hpp>

#include "kernels/device/block.cuh"
#include "kernels/device/launch_kernel.cuh"

namespace byzccl::kernels {
namespace {

using verification::Difference;
using verification::Reference;

constexpr int kComparingThreads = 256;

struct AddMeasurements {
  template <class T>
  __device__ T operator()(const T& a, const T& b) const {
    return a + b;
  }
};

/// The jobs of one launch, each of which has consecutive blocks. Most launches have one job and
/// still copy the whole table, so it is short.
template <class Job>
struct JobTable {
  static constexpr unsigned kMaxJobs = 32;

  /// Returns false if the table has no room for a job with so many elements.
  bool add(const Job& job, std::uint32_t elements) {
    constexpr unsigned kMostBlocks = verification::kScratch;
    const unsigned end = first_block[size] +
                         std::clamp<unsigned>(elements / (32 * kComparingThreads), 1, kMostBlocks);
    if (size == kMaxJobs || end > kMostBlocks) return false;
    jobs[size] = job;
    first_block[++size] = end;
    return true;
  }

  __device__ unsigned own_job() const {
    unsigned job = 0;
    while (blockIdx.x >= first_block[job + 1]) ++job;
    return job;
  }
  __device__ unsigned blocks_of(unsigned job) const {
    return first_block[job + 1] - first_block[job];
  }
  /// Returns the number of the calling thread among those of its job.
  __device__ unsigned thread_in(unsigned job) const {
    return (blockIdx.x - first_block[job]) * kComparingThreads + threadIdx.x;
  }

  Job jobs[kMaxJobs];
  unsigned first_block[kMaxJobs + 1];
  unsigned size;
};
using ComparedTable = JobTable<verification::Compared>;
using CopyTable = JobTable<verification::Copy>;

/// A job with several blocks leaves one Difference for each of them in `scratch`.
template <class T>
__global__ void __launch_bounds__(kComparingThreads)
    compare_kernel(const __grid_constant__ ComparedTable table, Difference* scratch) {
  const unsigned job = table.own_job(), blocks = table.blocks_of(job);
  const verification::Compared pair = table.jobs[job];
  const Difference own = verification::compare_elements<T>(pair.arrays, table.thread_in(job),
                                                           blocks * kComparingThreads);
  const Difference sum = reduce_block<kComparingThreads>(own, AddMeasurements());
  if (threadIdx.x == 0) *(blocks == 1 ? pair.out : scratch + blockIdx.x) = sum;
}

/// It has one block for each job.
__global__ void __launch_bounds__(kComparingThreads)
    add_differences_kernel(const __grid_constant__ ComparedTable table, const Difference* scratch) {
  const unsigned job = blockIdx.x, count = table.blocks_of(job);
  if (count == 1) return;
  Difference own;
  for (unsigned i = threadIdx.x; i < count; i += kComparingThreads)
    own = own + scratch[table.first_block[job] + i];
  const Difference sum = reduce_block<kComparingThreads>(own, AddMeasurements());
  if (threadIdx.x == 0) *table.jobs[job].out = sum;
}

/// Copies the words first, first + stride, and so on.
template <class Unit>
__device__ void copy_words(const verification::Copy& copy, unsigned first, unsigned stride) {
  constexpr unsigned kLoads = 8, kSize = sizeof(Unit);
  const verification::Arrays words{
      .count = copy.bytes / kSize, .period = copy.period / kSize, .offset = copy.offset / kSize};
  for (; first < words.count; first += kLoads * stride) {
    Unit values[kLoads];
#pragma unroll
    for (unsigned k = 0; k < kLoads; ++k) {
      const unsigned i = first + k * stride;
      values[k] = i < words.count ? static_cast<const Unit*>(copy.from)[i] : Unit{0};
    }
#pragma unroll
    for (unsigned k = 0; k < kLoads; ++k) {
      const unsigned i = first + k * stride;
      if (i >= words.count) continue;
      static_cast<Unit*>(copy.to)[words.index_in_y(i)] =
          static_cast<Unit>(values[k] ^ copy.flipped);
    }
  }
}

__global__ void __launch_bounds__(kComparingThreads)
    copy_operands_kernel(const __grid_constant__ CopyTable table) {
  const unsigned job = table.own_job();
  const unsigned first = table.thread_in(job), stride = table.blocks_of(job) * kComparingThreads;
  const verification::Copy copy = table.jobs[job];
  const std::uintptr_t all = reinterpret_cast<std::uintptr_t>(copy.from) |
                             reinterpret_cast<std::uintptr_t>(copy.to) | copy.period | copy.offset;
  if (all % 8 == 0) return copy_words<std::uint64_t>(copy, first, stride);
  if (all % 4 == 0) return copy_words<std::uint32_t>(copy, first, stride);
  if (all % 2 == 0) return copy_words<std::uint16_t>(copy, first, stride);
  copy_words<std::uint8_t>(copy, first, stride);
}

/// A block computes one sample, and each of its threads one part.
template <class T>
__global__ void __launch_bounds__(verification::kParts)
    references_kernel(verification::Product product, const Difference* difference, Reference* out) {
  const Reference own = verification::reference_part<T>(
      product, *difference, static_cast<int>(blockIdx.x), static_cast<int>(threadIdx.x));
  const Reference sum = reduce_block<verification::kParts>(own, AddMeasurements());
  if (threadIdx.x == 0) out[blockIdx.x] = sum;
}

}  // namespace
}  // namespace byzccl::kernels

void byzccl::cuda::compare(const verification::Arrays& arrays, verification::Difference* scratch,
                           verification::Difference* out, CUstream_st* stream) {
  const verification::Compared pair{arrays, out};
  compare_all({&pair, 1}, scratch, stream);
}

void byzccl::cuda::compare_all(std::span<const verification::Compared> pairs,
                               verification::Difference* scratch, CUstream_st* stream) {
  using namespace kernels;
  while (!pairs.empty()) {
    const verification::Arrays& first = pairs.front().arrays;
    ComparedTable table{};
    for (const verification::Compared& pair : pairs) {
      const bool is_alike =
          pair.arrays.dtype == first.dtype && pair.arrays.has_bytes == first.has_bytes;
      if (!is_alike || !table.add(pair, pair.arrays.count)) break;
    }
    pairs = pairs.subspan(table.size);
    LaunchShape grid{table.first_block[table.size], kComparingThreads,
                     sizeof(ReduceShared<Difference, kComparingThreads>)};
    first.with_type([&]<class T>(Type<T>) {
      launch("compare", compare_kernel<T>, grid, stream, table, scratch);
    });
    if (grid.blocks == table.size) continue;
    grid.blocks = table.size;
    launch("add_differences", add_differences_kernel, grid, stream, table, scratch);
  }
}

void byzccl::cuda::copy_all(std::span<const verification::Copy> copies, CUstream_st* stream) {
  using namespace kernels;
  while (!copies.empty()) {
    CopyTable table{};
    for (const verification::Copy& copy : copies) {
      if (!table.add(copy, copy.bytes / 4)) break;
    }
    copies = copies.subspan(table.size);
    launch("copy_operands", copy_operands_kernel,
           {table.first_block[table.size], kComparingThreads}, stream, table);
  }
}

void byzccl::cuda::compute_references(const verification::Product& product,
                                      const verification::Difference* difference, int samples,
                                      verification::Reference* out, CUstream_st* stream) {
  using namespace kernels;
  const LaunchShape grid{samples, verification::kParts,
                         sizeof(ReduceShared<Reference, verification::kParts>)};
  with_dtype(product.dtype, [&]<class T>(Type<T>) {
    launch("references", references_kernel<T>, grid, stream, product, difference, out);
  });
}
