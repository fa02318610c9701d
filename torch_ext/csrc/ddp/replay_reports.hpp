// SPDX-License-Identifier: MIT
// Puts the reports of replayed CUDA graphs in the order in which the device made them.

#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// A reduction whose report has not been read yet.
struct UnreadReduction {
  Pending pending;
  std::function<StepReport(Report)> describe;
  bool begins_step = true;  ///< as StepReport::begins_step

  StepReport record_of(Report report) const {
    StepReport record = describe(std::move(report));
    record.begins_step = begins_step;
    return record;
  }
};

/// The captured reductions of one communicator. The class is not thread-safe.
class ReplayReports {
 public:
  void add(UnreadReduction captured) { captured_.push_back(std::move(captured)); }
  std::size_t size() const { return captured_.size(); }

  /// Fetches the reports of finished replays. Returns false if some may have been overwritten.
  /// @throws the communicator's error
  bool fetch() {
    bool is_complete = true;
    for (UnreadReduction& each : captured_) {
      std::vector<Report> reports = each.pending.take_replay_reports();
      is_complete = is_complete && reports.size() < kMaxHeld;
      for (Report& report : reports) {
        const std::int64_t step = report.step;
        fetched_.emplace(step, each.record_of(std::move(report)));
      }
    }
    return is_complete;
  }

  /// A Report::step above those of all fetched reports.
  std::int64_t end() const { return fetched_.empty() ? 0 : fetched_.rbegin()->first + 1; }

  /// Removes and returns the fetched reports whose Report::step is below `step`.
  std::vector<StepReport> take_before(std::int64_t step) {
    std::vector<StepReport> taken;
    while (!fetched_.empty() && fetched_.begin()->first < step)
      taken.push_back(std::move(fetched_.extract(fetched_.begin()).mapped()));
    return taken;
  }

 private:
  static constexpr std::size_t kMaxHeld = 16;  // as Pending::take_replay_reports() says

  std::vector<UnreadReduction> captured_;
  std::map<std::int64_t, StepReport> fetched_;
};

}  // namespace byzccl::torch
