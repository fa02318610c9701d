// SPDX-License-Identifier: MIT
// Device memory that the kernels of all ranks read and write. Ranks may be threads of one process,
// or processes of one machine.

#pragma once

#include <cuda_runtime_api.h>

#include <chrono>
#include <cstddef>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "csrc/device/cuda/shared_blocks.hpp"
#include "csrc/device/fused.hpp"

namespace byzccl::cuda {

struct PeerMemory {
  std::vector<std::shared_ptr<void>> of = {};  ///< by rank, as mapped here; its own is zeroed
  std::size_t bytes = 0;                       ///< per rank; at least the requested size
  std::string reason = {};                     ///< why sharing failed; the same on all ranks
};

/// All-gathers one T from every rank.
template <class T>
std::vector<T> gather_all(const T& own, const Gather& gather) {
  const std::span<const std::byte> bytes = gather(std::as_bytes(std::span(&own, 1)));
  std::vector<T> all(bytes.size() / sizeof(T));
  std::memcpy(all.data(), bytes.data(), all.size() * sizeof(T));
  return all;
}

/// Shares memory through CUDA IPC handles. This is a collective call. Each rank has its own device,
/// which must be current. Release the memory only after this rank's kernels have ended.
/// @param rest  how long peers may still access the memory after this rank has released it
/// @throws any exception of `gather`
PeerMemory share_memory(int rank, std::size_t bytes, std::chrono::milliseconds rest,
                        cudaStream_t stream, const Gather& gather);

/// Returns "" if NVLink connects every pair of the ranks' devices, and otherwise a pair for which
/// it does not or that is unknown, or why the ranks cannot share memory at all. This is a
/// collective call, with the same result on all ranks. It touches no peer's memory.
std::string find_missing_nvlink(int rank, const Gather& gather);

/// All-gathers each rank's failure, which may be empty. Returns the first one with its rank, or "".
std::string first_failure(const std::string& own, const Gather& gather);

/// Like share_memory(), for one existing block of each rank. A null `own` makes it fail on all.
/// @param failure  why `own` is null
PeerMemory open_blocks(int rank, const std::shared_ptr<const SharedBlock>& own,
                       const std::string& failure, const Gather& gather);

}  // namespace byzccl::cuda
