// SPDX-License-Identifier: MIT
// Gives each rank a GPU, and tells all ranks where the others are.

#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <vector>

#include "benchmarks/all_reduce_perf/meeting.hpp"
#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

struct Place {
  std::array<char, 128> host = {};
  std::uint64_t loopback = 0;  ///< tells containers with the same host name apart
  int pid = 0;
  int device = -1;
  std::array<char, 16> uuid = {};
  std::array<char, 128> device_name = {};
  std::int64_t free_bytes = 0;
};

/// The place of each rank of the job.
struct Places {
  std::vector<Place> ranks;

  int hosts() const;
  int gpus() const;
  /// The number of ranks on the GPU of `place`.
  int sharers(const Place& place) const;
  /// The device memory that every rank can count on.
  std::int64_t free_bytes_per_rank() const;
};

/// Makes the rank's GPU current. The ranks of a host take its GPUs in turn. NCCL before 2.30
/// rejects ranks that share a GPU, so such ranks pose as separate hosts and communicate over the
/// network. All ranks must call it, before they first use NCCL. Returns nothing if none has a GPU.
/// @throws Error if only some have none, or if NCCL_TESTS_DEVICE names a GPU that does not exist
std::optional<Places> take_places(const Options& options, Meeting& meeting);

}  // namespace byzccl::bench
