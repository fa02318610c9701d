// SPDX-License-Identifier: MIT
// Runs check_replicas() among the damaged ranks and a few others, while the rest wait.
//
// These ranks, the team, connect for the purpose. So the cost does not grow with the job, and a
// failure does not affect the communicator of the gradients. In a job with `integrity`, all ranks
// are in the team, and all vote.

#pragma once

#include <ATen/core/Tensor.h>

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/replicas/ruined_buffers.hpp"

namespace byzccl::torch::replicas {

/// For each parameter, its values under "", and its state under the optimizer's keys.
using RepairedTensors = std::map<std::string, std::map<std::string, at::Tensor>>;

/// It is the same on all ranks, and numbers them as the job's communicator does.
struct RepairPlan {
  std::string nonce;        ///< It differs from that of every earlier repair in the store.
  std::vector<int> donors;  ///< the ranks with the right values; at least one
  /// Each of these ranks is to get those parameters, as most of the donors hold them.
  std::map<int, std::vector<std::string>> wanted;
  /// All ranks in `wanted` get these too, as far as the donors agree on them.
  std::vector<std::string> also = {};

  /// Returns the prefix of the repair's keys in the store.
  std::string key() const;
};

/// Overwrites the wanted tensors of `own`. Call it between two steps on all ranks of `job` that are
/// not lost, or with `parts` on those that hold the donors' part. It makes no call of `job`.
///
/// State stays as it is if other ranks lack it, disagree on it, or keep zeros instead. A rank
/// in `wanted` also gets the donors' median for those of its `buffers` that are ruined.
///
/// @param store  is shared by exactly the ranks of `job`. No key remains if all ranks return.
/// @return why the repair has failed on this rank, if it has. The job can continue either way. A
///         rank in `wanted` should then log "repair-failed", with the text as "error".
std::optional<std::string> repair(const Communicator& job,
                                  const c10::intrusive_ptr<c10d::Store>& store,
                                  const RepairPlan& plan, const RepairedTensors& own,
                                  const NamedTensors& buffers = {},
                                  const BufferScales& scales = {});

/// What Python does in its own way.
struct RepairHost {
  /// Connects these ranks of `job`, in this order. If it has integrity, they need a checked ring,
  /// because an owner or a relay could otherwise overwrite every replica.
  std::function<std::shared_ptr<Communicator>(const std::vector<int>& team)> connect;
  /// It is called often while this rank waits for the team, and may throw.
  std::function<void()> interrupt = nullptr;
};

/// Like repair(), but it throws its failure.
/// @param own  null on a rank that has fallen behind since the check, which fails the repair
/// @throws Error, or what torch or the host throws
void repair_or_throw(const Communicator& job, const c10::intrusive_ptr<c10d::Store>& store,
                     const RepairPlan& given, const RepairedTensors* own,
                     const NamedTensors& buffers, const BufferScales& scales,
                     const RepairHost& host);

}  // namespace byzccl::torch::replicas
