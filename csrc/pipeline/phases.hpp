// SPDX-License-Identifier: MIT
// Timing of the phases of a reduction.

#pragma once

#include <byzccl/clock.hpp>
#include <byzccl/report.hpp>
#include <chrono>
#include <vector>

namespace byzccl {

/// The intervals during which one phase was running.
struct Track {
  struct Lap {
    int add;  ///< the index of the bucket; -1: all buckets
    Clock::time_point begin;
    Clock::time_point end;
  };
  std::vector<Lap> laps;
};

/// The intervals of each phase. Only the measuring thread may use `distances` until it is joined.
struct Phases {
  Track headers;
  Track exchange;
  Track distances;
  Track select;
  Track combine;
  Track gather;

  /// Fills the phases and spans of a collective's report, including phases that did not run.
  void describe(Report& report) const {
    for_each([&](const char* name, const Track& track) {
      Phase phase{name};
      for (const Track::Lap& lap : track.laps) {
        const Span span{name, lap.add, seconds(lap.begin.time_since_epoch()),
                        seconds(lap.end.time_since_epoch())};
        phase.seconds += span.end - span.begin;
        report.spans.push_back(span);
      }
      report.phases.push_back(phase);
    });
  }

  /// Fills the phases of a local aggregate's report: only those that ran, and no spans.
  void describe_local(Report& report) const {
    for_each([&](const char* name, const Track& track) {
      if (track.laps.empty()) return;
      Phase phase{name};
      for (const Track::Lap& lap : track.laps) phase.seconds += seconds(lap.end - lap.begin);
      report.phases.push_back(phase);
    });
  }

 private:
  static double seconds(Clock::duration time) {
    return std::chrono::duration<double>(time).count();
  }

  template <class Visit>
  void for_each(const Visit& visit) const {
    visit("headers", headers);
    visit("exchange", exchange);
    visit("distances", distances);
    visit("select", select);
    visit("combine", combine);
    visit("gather", gather);
  }
};

/// Records its own lifetime as an interval of a phase.
class Timed {
 public:
  explicit Timed(Track& track, int add = -1) : track_(track), add_(add) {}
  ~Timed() { track_.laps.push_back({add_, begin_, Clock::now()}); }
  Timed(const Timed&) = delete;
  Timed& operator=(const Timed&) = delete;

 private:
  Track& track_;
  const int add_;
  const Clock::time_point begin_ = Clock::now();
};

}  // namespace byzccl
