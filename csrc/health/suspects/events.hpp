// SPDX-License-Identifier: MIT
// The recent steps in which one kind of event has happened to a rank.

#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace byzccl::health {

struct EventCount {
  std::int64_t events = 0;
  std::int64_t steps = 0;
};

/// It keeps only the runs of consecutive events, so a healthy rank costs the same in any window.
class Events {
 public:
  /// Adds a step, and forgets all but the newest `window` steps.
  void add(bool has_happened, std::int64_t window) {
    if (has_happened) {
      if (!is_newest()) runs_.push_back({now_, now_});
      ++runs_.back().end;
    }
    ++now_;
    steps_ = std::min(steps_ + 1, window);
    while (!runs_.empty() && runs_.front().end <= now_ - steps_) runs_.erase(runs_.begin());
  }
  /// Forgets the events, but not the number of steps.
  void clear() { runs_.clear(); }

  bool empty() const { return runs_.empty(); }
  std::int64_t steps() const { return steps_; }
  std::int64_t count() const { return within(steps_).events; }
  /// Whether the newest step has an event.
  bool is_newest() const { return !runs_.empty() && runs_.back().end == now_; }
  /// Returns the number of consecutive events up to the newest step.
  std::int64_t streak() const {
    return is_newest() ? std::min(now_ - runs_.back().begin, steps_) : 0;
  }

  /// Counts among the newest `window` steps.
  EventCount within(std::int64_t window) const {
    EventCount found{.steps = std::min(steps_, window)};
    for (const Run& run : runs_)
      found.events += std::max<std::int64_t>(0, run.end - std::max(run.begin, now_ - found.steps));
    return found;
  }
  /// Returns the number of runs of consecutive events among the newest `window` steps.
  std::int64_t bursts(std::int64_t window) const {
    const std::int64_t first = now_ - std::min(steps_, window);
    return std::ranges::count_if(runs_, [first](const Run& run) { return run.end > first; });
  }

 private:
  struct Run {
    std::int64_t begin;
    std::int64_t end;  // exclusive
  };

  std::vector<Run> runs_;  // oldest first
  std::int64_t now_ = 0;
  std::int64_t steps_ = 0;
};

}  // namespace byzccl::health
