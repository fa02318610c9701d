// SPDX-License-Identifier: MIT
// The contents of an exchange's report. They stay on the device until somebody reads them.

#pragma once

#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "csrc/device/device.hpp"
#include "csrc/pipeline/decide.hpp"

namespace byzccl::collective {

struct PendingReport {
  Rule rule;
  Selection selection;
  std::int64_t columns = 0;           ///< over all adds
  std::shared_ptr<void> nan_columns;  ///< [ranks] int64 by who combined them; null: the
                                      ///< decision's count is of all columns
  std::vector<Healed> healed = {};

  /// The decision for one add, without its distances.
  struct OfAdd {
    Selection selection;
    std::int64_t columns = 0;
  };
  /// If the rule has decided for each add, `selection` has only the distances and norms of all.
  std::vector<OfAdd> adds = {};

  /// With several ranks in a voter, `nan_columns` has so many counts, and not one for each voter.
  std::size_t nan_counts = 0;
  int ranks_per_voter = 1;
  std::shared_ptr<void> norms_of_ranks = nullptr;  ///< [voters, ranks_per_voter] float64, squared
  /// A rank that does not participate has this in each byte of its norm, which makes it negative.
  static constexpr std::uint8_t kAbsent = 0xbf;

  /// Fills what the decision knows; waits for the device. An impossible count is no error here:
  /// each rank reads when it likes, and one would fail alone.
  void read(Device& device, Report& report) const;
  /// Over all ranks; waits for the device. @throws ProtocolError if a rank's count is impossible
  std::int64_t count_nan_columns(Device& device) const;
};

}  // namespace byzccl::collective
