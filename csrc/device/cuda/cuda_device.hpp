// SPDX-License-Identifier: MIT
// The pipeline's device on a CUDA stream.

#pragma once

#include <cuda_runtime_api.h>

#include <memory>

#include "csrc/device/device.hpp"

namespace byzccl::cuda {

/// All memory passed to the Device, including the decision, must be on the stream's device. All
/// work is enqueued on `stream`, and only read() and digest() wait for it. Scratch memory is
/// allocated and freed in stream order.
std::unique_ptr<Device> make_device(cudaStream_t stream);

/// As Device::widen(). The rows may lie in the memory of peers.
void widen_rows(const Rows& rows, float* wide, std::int64_t stride, cudaStream_t stream);

/// Writes sums [shards, pairs] for all shards of a bucket, equal to what Device::pairwise_distances
/// gives for each shard. The columns are split into `shards` shards as rules::Grid does.
void shard_distances(const Plan& plan, const rules::Decision& decision, const Rows& vectors,
                     std::int64_t tile, int shards, double* sums, cudaStream_t stream);

/// The same for the squared norms: sums [shards, n].
void shard_norms(const Plan& plan, const Rows& vectors, std::int64_t tile, int shards, double* sums,
                 cudaStream_t stream);

}  // namespace byzccl::cuda
