// SPDX-License-Identifier: MIT
// The device emulator's functions for one CUDA thread (a lane), and its position in the grid.

#pragma once

#include <vector_types.h>

#include <cstddef>
#include <source_location>

// Set for the running lane. They are plain variables, so that kernels use them as in CUDA.
inline constinit thread_local uint3 threadIdx{};
inline constinit thread_local uint3 blockIdx{};
inline constinit thread_local dim3 blockDim{};
inline constinit thread_local dim3 gridDim{};

namespace cuda_on_cpu {

/// __syncthreads(). All lanes of a block must call it from the same source location.
void block_barrier(std::source_location here);

/// As a `lane_mask`, it gives each lane the bitwise OR of the 32-bit values of all lanes.
inline constexpr int kAllLanes = -1;

/// Exchanges values among the lanes of a warp. It orders no memory, as on a GPU: TSan sees none.
void shuffle_xor(unsigned mask, int lane_mask, const void* value, void* result, std::size_t bytes,
                 std::source_location here);

/// Enqueues a copy into shared memory; the last `zeros` bytes become 0.
/// @throws DeviceError unless `bytes` is 4, 8 or 16 and both pointers are aligned to it
void copy_later(void* to, const void* from, std::size_t bytes, std::size_t zeros,
                std::source_location here);

/// Commits the copies that the lane has enqueued since the last call as a batch, which may be
/// empty.
void end_copies();

/// Performs the lane's copies, except those of its last `behind` batches.
void make_copies(std::size_t behind);

/// Yields to other lanes. Every spin loop must call it, or its fiber would hang the block.
void back_off();

/// The block's dynamic shared memory: garbage at the start of a block.
/// @throws DeviceError if the launch asked for fewer than `bytes`
void* shared_memory(std::size_t bytes);

}  // namespace cuda_on_cpu
