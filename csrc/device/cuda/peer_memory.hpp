// SPDX-License-Identifier: MIT
// Device memory that the kernels of all ranks read and write. Ranks may be threads of one process,
// or processes of one machine.

#pragma once

#include <cuda_runtime_api.h>

#include <chrono>
#include <cstddef>
#include <memory>
#include <string>
#include <vector>

#include "csrc/device/cuda/shared_blocks.hpp"
#include "csrc/device/fused.hpp"

namespace byzccl::cuda {

struct PeerMemory {
  std::vector<std::shared_ptr<void>> of;  ///< by rank, as mapped here; this rank's is zeroed
  std::size_t bytes = 0;                  ///< per rank; at least the requested size
  std::string obstacle;                   ///< why sharing failed; the same on all ranks
};

/// One of the ranks that share memory. Each rank has its own device, which must be current.
struct PeerGroup {
  int rank = 0;
  cudaStream_t stream = nullptr;  ///< a stream of that device
  /// How long peers may still access the memory after this rank has released it.
  std::chrono::milliseconds rest{0};
};

/// Shares memory through CUDA IPC handles. This is a collective call. Release the memory only after
/// this rank's kernels have ended.
/// @throws any exception of `gather`
PeerMemory share_memory(const PeerGroup& group, std::size_t bytes, const Gather& gather);

/// Returns "" if NVLink connects every pair of the ranks' devices, and otherwise a pair for which
/// it does not or that is unknown. This is a collective call, with the same result on all ranks.
std::string find_missing_nvlink(int rank, const Gather& gather);

/// All-gathers each rank's failure, which may be empty. Returns the first one with its rank, or "".
std::string first_failure(const std::string& own, const Gather& gather);

/// Like share_memory(), for one existing block of each rank. A null `own` makes it fail on all.
PeerMemory open_blocks(int rank, const std::shared_ptr<const SharedBlock>& own,
                       const Gather& gather);

}  // namespace byzccl::cuda
