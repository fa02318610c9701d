// SPDX-License-Identifier: MIT
// Compares two results of an operator, and computes single elements of a matrix product in float64.
// The kernels only measure. The host reads their few bytes later, and decides what is wrong.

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

/// Writes one Difference for each block.
template <class T>
__global__ void __launch_bounds__(kComparingThreads)
    compare_kernel(verification::Arrays arrays, Difference* out) {
  const Difference own = verification::compare_elements<T>(
      arrays, blockIdx.x * kComparingThreads + threadIdx.x, gridDim.x * kComparingThreads);
  const Difference sum = reduce_block<kComparingThreads>(own, AddMeasurements());
  if (threadIdx.x == 0) out[blockIdx.x] = sum;
}

/// It runs as one block.
__global__ void __launch_bounds__(kComparingThreads)
    add_differences_kernel(const Difference* differences, unsigned count, Difference* out) {
  Difference own;
  for (unsigned i = threadIdx.x; i < count; i += kComparingThreads) own = own + differences[i];
  const Difference sum = reduce_block<kComparingThreads>(own, AddMeasurements());
  if (threadIdx.x == 0) *out = sum;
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
  using namespace kernels;
  const unsigned blocks =
      std::clamp<unsigned>(arrays.count / (32 * kComparingThreads), 1, verification::kScratch);
  LaunchShape grid{blocks, kComparingThreads, sizeof(ReduceShared<Difference, kComparingThreads>)};
  arrays.with_type([&]<class T>(Type<T>) {
    launch("compare", compare_kernel<T>, grid, stream, arrays, blocks > 1 ? scratch : out);
  });
  if (blocks == 1) return;
  grid.blocks = 1;
  launch("add_differences", add_differences_kernel, grid, stream, scratch, blocks, out);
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
