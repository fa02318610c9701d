// SPDX-License-Identifier: MIT
// The fingerprint of a collective's input or result; the CPU version is
// csrc/device/cpu/fingerprint.cpp. The digests match the host's, and the sums do up to rounding.

#include <algorithm>
#include <byzccl/fingerprint.hpp>

#include "kernels/device/block.cuh"
#include "kernels/device/launch_kernel.cuh"

namespace byzccl::kernels {
namespace {

constexpr int kFingerprintThreads = 128;

struct AddCells {
  __device__ verification::Cell operator()(const verification::Cell& a,
                                           const verification::Cell& b) const {
    return a + b;
  }
};

/// Each cell of the piece has `blocks` consecutive blocks, each of which writes one partial sum.
template <class T>
__global__ void __launch_bounds__(kFingerprintThreads)
    fingerprint_kernel(verification::Piece piece, int first_cell, unsigned blocks,
                       verification::Cell* partial) {
  const verification::Cell own = verification::add_elements<T>(
      piece, first_cell + static_cast<int>(blockIdx.x / blocks),
      blockIdx.x % blocks * kFingerprintThreads + threadIdx.x, blocks * kFingerprintThreads);
  const verification::Cell sum = reduce_block<kFingerprintThreads>(own, AddCells());
  if (threadIdx.x == 0) partial[blockIdx.x] = sum;
}

/// A block adds the partial sums of one cell to that cell.
__global__ void __launch_bounds__(kFingerprintThreads)
    add_cells_kernel(const verification::Cell* partial, int first_cell, unsigned blocks,
                     verification::Fingerprint* out) {
  verification::Cell own;
  for (unsigned i = threadIdx.x; i < blocks; i += kFingerprintThreads) {
    own = own + partial[blockIdx.x * blocks + i];
  }
  const verification::Cell sum = reduce_block<kFingerprintThreads>(own, AddCells());
  if (threadIdx.x != 0) return;
  verification::Cell& cell = out->cells[first_cell + blockIdx.x];
  cell = cell + sum;
}

}  // namespace
}  // namespace byzccl::kernels

void byzccl::cuda::add_fingerprint(const verification::Piece& piece, verification::Cell* scratch,
                                   verification::Fingerprint* out, CUstream_st* stream) {
  using namespace kernels;
  if (piece.count == 0) return;
  constexpr std::int64_t kBlockElements = std::int64_t{16} * kFingerprintThreads;
  const auto blocks = static_cast<unsigned>(
      std::clamp<std::int64_t>(std::min(piece.count, piece.cell_size) / kBlockElements, 1,
                               verification::kScratchCells / piece.cells()));
  LaunchShape grid{std::int64_t{blocks} * piece.cells(), kFingerprintThreads,
                   sizeof(ReduceShared<verification::Cell, kFingerprintThreads>)};
  piece.with_type([&]<class T>(Type<T>) {
    launch("fingerprint", fingerprint_kernel<T>, grid, stream, piece, piece.first_cell(), blocks,
           scratch);
  });
  grid.blocks = piece.cells();
  launch("add_cells", add_cells_kernel, grid, stream, scratch, piece.first_cell(), blocks, out);
}
