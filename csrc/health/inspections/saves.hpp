// SPDX-License-Identifier: MIT
// Keeps a damaged model from replacing a sound checkpoint.

#pragma once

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
  struct Save {
    std::int64_t step = 0;    ///< the next one
    std::int64_t update = 0;  ///< It grows by one with each update of the model.
    bool is_certain = false;  ///< false for a call of state_dict(), which may just read the model
  };

  /// The tests of the reductions that the monitor has not got yet, with their steps. They reach its
  /// record only when they do on all ranks, or a rank that saves alone would act before the others.
  using Sums = std::vector<std::pair<std::int64_t, CheckedResult>>;

  /// Applies OnFault to the damage that is known, or that `search` or `sums` finds. Where the
  /// program allows damage, it only reports it.
  /// @param sums  gets whether it may wait for the device
  /// @return the first step among `sums` whose wrong result the model has got
  /// @throws FaultyDeviceError
  std::optional<std::int64_t> before_save(Monitor& monitor, const Save& save,
                                          const std::function<std::optional<Damage>()>& search,
                                          const std::function<Sums(bool may_wait)>& sums);

 private:
  bool is_due(const Save& save);

  std::optional<std::int64_t> update_;  // that of the last call
  std::int64_t free_searches_ = 0;      // in that update
  Clock::time_point next_search_;       // beyond those
  bool has_reported_ = false;           // in that update
};

}  // namespace byzccl::health
