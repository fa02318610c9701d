// SPDX-License-Identifier: MIT
// The entry points of the kernels for integrity checks, which take raw device pointers, sizes and a
// stream. Nothing here synchronises.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/dtype.hpp>
#include <byzccl/rules/message_digest.hpp>
#include <byzccl/rules/projection.hpp>
#include <cstddef>
#include <span>

namespace byzccl::kernels {

/// Adds the hashes of each message's chunks to hashes [messages], which must start at zero.
void message_digests(std::span<const rules::MessageView> messages, rules::ChunkHashes* hashes,
                     cudaStream_t stream);

/// Writes the inner products r . x and x . x of each vector x, of any length, to sums [vectors, 2].
///
/// @param scratch  projection_scratch_bytes() bytes, 8-byte aligned
void projections(std::span<const rules::ProjectedView> vectors, DType dtype, double* sums,
                 void* scratch, cudaStream_t stream);
std::size_t projection_scratch_bytes(std::span<const rules::ProjectedView> vectors);

}  // namespace byzccl::kernels
