// SPDX-License-Identifier: MIT
// Streams of ranks that share a device, and whose kernels wait for each other.

#pragma once

#include <cuda_runtime_api.h>

#include <memory>
#include <vector>

#include "csrc/device/cuda/owners.hpp"

namespace byzccl::test {

/// Returns n ordinary streams on the current device.
inline std::vector<std::shared_ptr<CUstream_st>> plain_streams(int n) {
  std::vector<std::shared_ptr<CUstream_st>> streams;
  for (int i = 0; i < n; ++i) {
    const auto stream = std::make_shared<cuda::Stream>();
    streams.emplace_back(stream, stream->get());
  }
  return streams;
}

/// Returns one stream per rank on the current device. The device emulator runs all kernels
/// concurrently. On a GPU with enough SMs, each rank gets its own, so that its kernel need not wait
/// for another to finish.
std::vector<std::shared_ptr<CUstream_st>> rank_streams(int n);

}  // namespace byzccl::test
