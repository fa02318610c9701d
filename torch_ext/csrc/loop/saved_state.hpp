// SPDX-License-Identifier: MIT
// The state of a RobustDataParallel in a LibTorch archive. An archive is untrusted input, so it is
// validated before use. Momentum belongs to one rank, and the rest is equal on all ranks.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/findings.hpp"
#include "torch_ext/csrc/byzccl_data_parallel.hpp"
#include "torch_ext/csrc/loop/loop_precision.hpp"

namespace byzccl::torch {

/// The parts of a replica that have a state.
struct ReplicaState {
  ReducerHook& hook;
  ModuleReducer& reducer;
  const Communicator& communicator;
  const NamedTensors& parameters;
  LoopPrecision& precision;
  bool needs_previous = false;  ///< whether the rule uses its previous output
  bool has_momentum = false;
};

/// Writes the state under keys that begin with "byzccl_". It waits for the device.
/// @param steps   the number of calls of backward() so far
/// @param health  any text, which read_state() returns
void write_state(::torch::serialize::OutputArchive& archive, const ReplicaState& replica,
                 std::int64_t steps, const std::string& health);

/// What an archive holds for one replica.
struct SavedState {
  std::int64_t steps = 0;
  /// It has none if the archive has no state of byzccl. All else is then as in a new replica.
  std::optional<std::string> health = std::nullopt;
  /// "state-absent", "state-resized" or "momentum-absent", to be logged once the state is loaded.
  std::vector<health::Notice> notices = {};

  StepCounts counts = {};
  NamedTensors previous_outputs = {};
  NamedTensors momentum = {};
  StepBudget::History budget = {};
  std::vector<double> history = {};
  std::vector<std::vector<std::string>> buckets = {};  ///< as ModuleReducer::bucket_order()
  std::int64_t next_call = 0;                          ///< as ModuleReducer::next_call()
  std::optional<LoopPrecision::LossScale> loss_scale = std::nullopt;
};

/// Reads and checks the state, and changes nothing.
/// @throws InvalidArgument if it is malformed, of a later format, or of another model
SavedState read_state(::torch::serialize::InputArchive& archive, const ReplicaState& replica);

/// Continues from the result of read_state(), which cannot be refused any more.
void load_state(const SavedState& saved, const ReplicaState& replica);

}  // namespace byzccl::torch
