// SPDX-License-Identifier: MIT
// One rank's end of an NCCL communicator among processes.

#pragma once

#include <nccl.h>

#include <deque>
#include <functional>
#include <future>
#include <memory>
#include <set>

#include "cuda_on_cpu/pre_mul_sums.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "torch_on_cpu/mesh.hpp"

struct ncclComm {
  /// Enqueues `work` under the name `call`. As in NCCL, it runs after the communicator's earlier
  /// calls, also if those are on other streams.
  ncclResult_t launch(const char* call, cudaStream_t stream,
                      std::function<void(torch_on_cpu::Mesh&)> work);
  /// ncclInProgress while this communicator or one that is split from it connects, or else an
  /// asynchronous error that a test has asked for.
  ncclResult_t state() const;

  const std::shared_ptr<torch_on_cpu::Mesh> mesh;
  const bool blocking;
  int max_ctas = 0;  ///< 0 if there is no limit
  const int device = cuda_on_cpu::current_device();
  std::shared_ptr<torch_on_cpu::Mesh> last_part = nullptr;
  int splits = 0;
  ncclResult_t error = ncclSuccess;
  std::shared_future<void> last_call = {};
  cuda_on_cpu::PreMulSums pre_mul_sums = {};
  std::deque<double> host_scalars = {};  ///< They outlive their operators, as the launches do.
  // NCCL allocates buffers for these.
  std::set<int> peers = {};
  bool has_collectives = false;
};

namespace torch_on_cpu {

/// Prints why a call is rejected, and returns ncclInvalidUsage.
ncclResult_t refuse(const char* why);

}  // namespace torch_on_cpu
