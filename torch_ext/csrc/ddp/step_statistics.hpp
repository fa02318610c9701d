// SPDX-License-Identifier: MIT
// The reports of a hook's steps: the last one, what is counted over all of them, and each one for
// those who watch.

#pragma once

#include <cstddef>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// Threads may share one.
class StepStatistics {
 public:
  /// Gives a step's report, and may wait for a device. The tally says which step it is.
  using Reading = std::function<StepReport()>;
  using Step = std::shared_ptr<StepReport>;

  explicit StepStatistics(int ranks);

  void add(StepReport step);
  /// It is read later: when somebody asks, or when many have gathered.
  /// @throws what reading an older one threw
  void add_unread(Reading reading);

  /// These read what lies unread, and wait for it. @throws what reading one threw
  Step last();
  StepCounts counts();

  /// Whether steps are kept for steps() from now on.
  void watch(bool on);
  /// As ReducerHook::steps().
  std::vector<Step> steps(std::int64_t first, bool all);

  /// Goes on from there. What lies unread is forgotten.
  void load(StepCounts counts);
  std::size_t unread() const;

 private:
  void keep(StepReport step);
  void read();
  Reading next_unread();

  std::mutex reading_;  // one at a time, in the order of the steps; taken before the other
  mutable std::mutex mutex_;
  std::deque<Reading> unread_;
  std::size_t late_ = 0;  // steps that were added unread
  StepCounts counts_;
  Step last_;
  bool watched_ = false;
  std::deque<Step> kept_;
  std::int64_t told_ = 0;  // of all steps, those that every rank has read by now
};

}  // namespace byzccl::torch
