// SPDX-License-Identifier: MIT
// The kernel that keeps the report of a CUDA graph's replay until the host has read it.

#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>
#include <span>

namespace byzccl::kernels {

/// A ring buffer of records. Replay i writes slot i % slots, and then increments *count.
struct ReplayRing {
  std::byte* records = nullptr;  ///< [slots, record_bytes] in device memory
  std::size_t record_bytes = 0;
  unsigned slots = 1;
  unsigned* count = nullptr;  ///< in pinned host memory
};

/// Appends the concatenation of `pieces` as one record. It is not counted if either word is not 0.
/// @param pieces   device memory whose addresses and sizes are multiples of 8
/// @param faulted  may be null
void log_replay(const ReplayRing& ring, std::span<const std::span<const std::byte>> pieces,
                const unsigned* aborted, const unsigned* faulted, cudaStream_t stream);

}  // namespace byzccl::kernels
