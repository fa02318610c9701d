// SPDX-License-Identifier: MIT
// Decides in which steps a watch measures distances and reads reports, for DDP and all adapters.

#pragma once

#include <cstdint>

namespace byzccl::torch {

/// The schedule depends on step numbers alone, so that all ranks act in the same steps.
class WatchSchedule {
 public:
  /// On a CUDA device, reports are read in batches of this many steps, because reading waits for
  /// the device. It also limits the unread reports, each of which holds device memory.
  static constexpr std::int64_t kBatchSteps = 64;

  /// Measures once in `every` steps, starting with step `first`; 0 means never.
  explicit WatchSchedule(std::int64_t every = 0, std::int64_t first = 0)
      : every_(every), first_(first) {}

  bool ever_measures() const { return every_ > 0; }
  bool measures(std::int64_t step) const {
    return ever_measures() && (step - first_) % every_ == 0;
  }

  /// Returns whether a batch of reports is complete after this many steps. Pass the number of all
  /// steps and not of the unread ones, because one rank may have requested a report in between.
  static bool ends_batch(std::int64_t steps) { return steps % kBatchSteps == 0; }

 private:
  std::int64_t every_;
  std::int64_t first_;
};

}  // namespace byzccl::torch
