// SPDX-License-Identifier: MIT
// Keeps a damaged model from replacing a sound checkpoint.

#pragma once

#include <array>
#include <byzccl/clock.hpp>
#include <byzccl/report.hpp>
#include <cstdint>
#include <functional>
#include <optional>
#include <utility>
#include <vector>

#include "csrc/health/inspections/damage.hpp"

namespace byzccl::health {

/// One rank may save alone, so it waits for no other rank, and compares no replicas.
class Saves {
 public:
  /// A loop may read its model in every step, as for a moving average. It rarely reads the state of
  /// its optimizers or of byzccl, so those calls are counted separately.
  enum class Part : std::uint8_t { kModel, kState };

  struct Save {
    Part part = Part::kModel;
    std::int64_t step = 0;    ///< the next one
    std::int64_t update = 0;  ///< It grows by one with each update of the model.
    /// Whether the program may be reading the state dict into which it will load a checkpoint.
    bool may_be_load = false;
  };

  /// The tests of the reductions that the monitor has not got yet, with their steps. They reach its
  /// record only when they do on all ranks, or a rank that saves alone would act before the others.
  using Sums = std::vector<std::pair<std::int64_t, CheckedResult>>;

  /// Applies OnFault to the damage that is known, or that `search` or `sums` finds. It throws at
  /// most once between two steps, so the program can store the model for debugging. After a stop it
  /// does not throw for what may be a load, so the program can roll back.
  /// @param sums  gets whether it may wait for the device
  /// @return the first step among `sums` whose wrong result the model has got
  /// @throws FaultyDeviceError
  std::optional<std::int64_t> before_save(Monitor& monitor, const Save& save,
                                          const std::function<std::optional<Damage>()>& search,
                                          const std::function<Sums(bool may_wait)>& sums);

 private:
  /// The recent calls for one Part.
  struct Calls {
    std::optional<std::int64_t> update;  // that of the last call
    std::int64_t of_update = 0;
    std::int64_t excess = 0;  // by how many the updates with a call outnumber those without
    Clock::time_point next_search;

    /// Counts a call, and returns whether the calls are too frequent to search each.
    bool are_frequent(std::int64_t now);
  };

  std::array<Calls, 2> calls_;
};

}  // namespace byzccl::health
