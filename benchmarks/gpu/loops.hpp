// SPDX-License-Identifier: MIT
// Kernels that only benchmarks launch.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstdint>
#include <span>

namespace byzccl::bench {

/// Fills row [d] with the values of vector i (benchmarks/common/values.hpp), rounded to the dtype.
void fill_row(void* row, std::int64_t d, DType dtype, int i, cudaStream_t stream);

/// Reads `bytes` bytes, a multiple of 16. It may overwrite the first word, but not in practice.
void read_all(void* from, std::size_t bytes, unsigned blocks, cudaStream_t stream);

/// Returns the number of float32 operations in one launch of either loop below.
double loop_operations(unsigned blocks, int rounds);

/// Runs equal numbers of subtractions and FMAs, in registers.
void subtract_fma_loop(unsigned blocks, int rounds, float* sink, cudaStream_t stream);

/// Runs equal numbers of min and max operations, in registers.
void min_max_loop(unsigned blocks, int rounds, float* sink, cudaStream_t stream);

/// Computes the squared distances `sums` [pairs] between float32 vectors x [n, d], in the order of
/// rules::pair_index. It launches one kernel per pair, like libraries whose kernels take two
/// vectors. `scratch` holds pair_blocks(d) doubles.
void distances_by_pairs(std::span<const void* const> x, std::int64_t d, double* sums,
                        double* scratch, cudaStream_t stream);
std::int64_t pair_blocks(std::int64_t d);

}  // namespace byzccl::bench
