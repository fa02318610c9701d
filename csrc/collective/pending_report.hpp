// SPDX-License-Identifier: MIT
// The contents of an exchange's report, which stay on the device until the report is read.

#pragma once

#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/device.hpp"
#include "csrc/device/planned.hpp"
#include "csrc/pipeline/decide.hpp"
#include "csrc/pipeline/history_step.hpp"

namespace byzccl::collective {

struct PendingReport {
  Rule rule;
  Selection selection;
  std::int64_t columns = 0;  ///< over all buckets
  /// [ranks] int64, the count from each rank that combined columns. If null, the decision's own
  /// count covers all columns.
  std::shared_ptr<void> nan_columns;
  std::vector<Healed> healed = {};

  /// The decision for one bucket, without its distances.
  struct OfAdd {
    Selection selection;
    std::int64_t columns = 0;

    Report describe(const Rule& of_rule, Device& device) const;
  };
  /// Filled if the rule decided per bucket. `selection` then contributes the distances and norms
  /// over all buckets.
  std::vector<OfAdd> adds = {};

  /// With several ranks per voter, the number of entries in `nan_columns`; otherwise 0.
  std::size_t nan_counts = 0;
  int ranks_per_voter = 1;
  std::shared_ptr<void> norms_of_ranks = nullptr;  ///< [voters, ranks_per_voter] float64, squared
  /// A rank that does not participate fills its norm with this byte, which makes it negative.
  static constexpr std::uint8_t kAbsent = 0xbf;

  /// The step as an int64, if the device counts it. It is negative until a graph is replayed.
  std::shared_ptr<void> step = nullptr;
  std::shared_ptr<ReplayLog> replays = nullptr;  ///< set by log_replays()
  /// If it is set, `selection` covers only the voters that the history filter has kept.
  std::shared_ptr<const Filtered> filtered = nullptr;
  struct Values {
    std::shared_ptr<void> memory;  ///< [count] float64 on the device, or null
    int count;
  };
  /// All on which the history filter's decision depends, for the check of the results.
  Values filter_inputs = {};
  /// Under `sketched`, this rank's rules::Share of each bucket's sum, and of its voter's mean.
  std::vector<std::shared_ptr<void>> shares = {};
  std::shared_ptr<void> share_in_voter = nullptr;
  rules::ResultCheck check = {};            ///< Only its sizes are valid after the exchange.
  std::shared_ptr<void> verdict = nullptr;  ///< rules::ResultCheck::verdict; null without a check
  struct Digests {
    std::shared_ptr<void> memory;
    Device* device;
  };
  /// The verdict's digests grow with the ranks. If this is set, they stay on that device, and are
  /// read only if they differ.
  Digests digests = {};

  /// Waits for the device and fills in `report` from the decision. An impossible NaN count does not
  /// throw here, because ranks read reports independently and one would fail alone.
  /// @throws InvalidArgument if the exchange was captured, but has not been replayed
  void read(Device& device, Report& report) const;
  /// Waits for the device and sums the counts of all ranks.
  /// @throws ProtocolError if a rank's count is impossible
  std::int64_t count_nan_columns(Device& device) const;
  /// Waits for the device, and returns Pending::own_weights().
  std::vector<double> read_own_weights(Device& device) const;

  /// Makes every replay of the graph that is being captured keep a copy of these contents.
  void log_replays(PlannedDevice& device);
  /// Returns a copy of `report` for each record of ReplayLog::take(), filled in as by read().
  std::vector<Report> read_replays(const Report& report) const;
};

/// Copies what read() needs of all reports to the host together, and makes them refer to the copy.
/// They must then be read with the CPU's device.
void move_to_host(std::span<PendingReport> reports, Device& device);

}  // namespace byzccl::collective
