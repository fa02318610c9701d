// SPDX-License-Identifier: MIT
// The ReplayLog of a communicator's CUDA streams.

#pragma once

#include <memory>
#include <mutex>
#include <span>
#include <vector>

#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/device/planned.hpp"
#include "kernels/log_replay.hpp"

namespace byzccl::cuda {

/// The object must outlive the replays.
class CudaReplayLog final : public ReplayLog {
 public:
  /// Adds the kernel that writes the log to the capture of the compute stream.
  CudaReplayLog(std::shared_ptr<StreamPair> streams,
                std::span<const std::span<const std::byte>> pieces);

  std::vector<Record> take() override;

 private:
  const std::shared_ptr<StreamPair> streams_;
  const std::shared_ptr<unsigned> count_;
  std::shared_ptr<void> records_;
  kernels::ReplayRing ring_;
  std::mutex mutex_;  // guards `taken_`
  unsigned taken_ = 0;
};

}  // namespace byzccl::cuda
