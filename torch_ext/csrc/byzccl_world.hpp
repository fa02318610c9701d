// SPDX-License-Identifier: MIT
// Forms the process group of a C++ program, and chooses its device.

#pragma once

#include <c10/core/Device.h>

#include <chrono>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

namespace byzccl::torch {

struct WorldOptions {
  /// at::kCPU or at::kCUDA. Without a value, the ranks use GPUs if each has its own and
  /// supports_cuda() is true for all. Otherwise they use the CPU, and warn if any has seen a GPU.
  /// With BYZCCL_SHARE_GPUS=1 on all ranks, several may have the same GPU.
  std::optional<c10::DeviceType> device = std::nullopt;
  /// How long a rank may keep the others waiting, here and in the collectives of the group.
  std::chrono::milliseconds timeout = std::chrono::minutes(5);
};

/// All processes of a job.
struct World {
  c10::intrusive_ptr<c10d::ProcessGroup> group;  ///< as make_process_group() returns it
  int rank = 0;
  int size = 1;
  /// This rank's GPU, or the CPU. All ranks have the same type of device.
  c10::Device device = c10::DeviceType::CPU;
  /// Why the ranks use no GPU, if WorldOptions::device has no value; otherwise it is empty.
  std::string why_not_cuda = {};
};

/// Connects the processes that torchrun, mpirun or srun has started, or those that have RANK,
/// WORLD_SIZE and MASTER_ADDR (see read_launch()). A process without a launcher is a group of one.
/// It also works after torchrun has restarted the ranks. Call it once in each process. It makes
/// the rank's GPU the current CUDA device of the calling thread.
///
///     const auto world = byzccl::torch::init_process_group();
///     model->to(world.device);
///     RobustDataParallel replica(model, world.group, Threat::kFaults);
///
/// @throws InvalidArgument  if a variable is missing or invalid, or if CUDA was requested and some
///                          rank cannot use it
/// @throws TransportError   if the store or a rank cannot be reached
World init_process_group(const WorldOptions& options = {});

}  // namespace byzccl::torch
