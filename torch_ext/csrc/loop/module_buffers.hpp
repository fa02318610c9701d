// SPDX-License-Identifier: MIT
// Guards the running statistics of a C++ loop. With DataParallelOptions::robust_buffers, it also
// gives the replicas the same buffers after each backward pass.

#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <unordered_map>

#include "torch_ext/csrc/byzccl_data_parallel.hpp"
#include "torch_ext/csrc/replicas/buffer_medians.hpp"
#include "torch_ext/csrc/replicas/running_statistics.hpp"

namespace byzccl::torch {

/// All ranks must make the same calls. It makes no reduction for a module without buffers.
class ModuleBuffers {
 public:
  /// If the ranks of `communicator` vote together, it creates one in which each rank votes.
  /// @throws InvalidArgument if `robust_buffers` is true, and cannot be followed
  ModuleBuffers(const NamedTensors& buffers, const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                std::shared_ptr<Communicator> communicator,
                std::shared_ptr<recovery::KeyStore> store, const DataParallelOptions& options);

  /// Undoes the forward passes since the last call in the layers whose statistics they have ruined.
  void undo_damage(const NamedTensors& buffers);
  std::optional<std::int64_t> take_news() { return statistics_.take_news(); }
  /// Call it before a CUDA graph captures a step, which then exchanges no buffers.
  /// @throws InvalidArgument if `robust_buffers` is true
  void check_capture() const;
  /// Gives back a growth that several ranks have had, resets what this rank's batch has left
  /// non-finite, and replaces the buffers by their medians.
  /// @throws as Communicator's calls
  void exchange(const NamedTensors& buffers);
  /// Takes the present values as agreed, because they come from a checkpoint.
  void assume_agreed(const NamedTensors& buffers);

  /// Returns once why each rank keeps its own buffers, although the recipe would share them.
  std::optional<std::string> take_obstacle();

 private:
  void give_up(std::string obstacle);
  void note_memory(const NamedTensors& buffers);

  const bool is_required_;
  const bool enforces_;
  const std::shared_ptr<recovery::KeyStore> store_;
  replicas::RunningStatistics statistics_;
  std::shared_ptr<Communicator> communicator_;  // It is null if each rank keeps its own buffers.
  replicas::BufferMedians medians_;
  std::unordered_map<std::string, const void*> memory_;  // of each buffer when it was last agreed
  std::optional<std::string> obstacle_;
  std::int64_t steps_ = 0;
  std::int64_t exchanges_ = 0;
};

}  // namespace byzccl::torch
