// SPDX-License-Identifier: MIT
// A fused all-reduce whose ranks share one GPU. Each rank is a stream with its own SMs.

#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "kernels/fused/launch_fused.hpp"

namespace byzccl::bench {

class FusedRanks {
 public:
  /// @param x       [plan.n] the ranks' vectors; they stay as they are
  /// @param stream  in whose order all of it is
  FusedRanks(const Plan& plan, kernels::FusedShape shape, std::span<const void* const> x,
             std::int64_t d, DType dtype, cudaStream_t stream);

  /// Enqueues the kernels of all ranks.
  void reduce();
  /// @throws Error if the kernels of some ranks did not meet, so that their times mean nothing
  void check() const;

 private:
  void* allocate(std::size_t bytes);

  const cudaStream_t stream_;
  const std::vector<std::shared_ptr<CUstream_st>> streams_;
  const std::vector<const void*> x_;
  std::vector<std::shared_ptr<void>> memory_;
  std::vector<void*> out_;
  std::vector<void*> control_;
  std::vector<kernels::FusedCall> calls_;
  cuda::Event begin_;
  std::vector<cuda::Event> ends_;
};

}  // namespace byzccl::bench
