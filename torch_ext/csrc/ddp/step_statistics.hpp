// SPDX-License-Identifier: MIT
// Records the reports of the steps of DDP, FSDP and the adapters: the latest one, counts over all
// of them, and the recent ones until the watch has read them.

#pragma once

#include <atomic>
#include <cstddef>
#include <deque>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <thread>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/ddp/replay_reports.hpp"

namespace byzccl::torch {

/// The class is thread-safe.
class StepStatistics {
 public:
  using Step = std::shared_ptr<StepReport>;

  /// With kSeveralPerStep, reports come from the start of a backward pass on, when the step before
  /// may still be running. add_unread() then leaves one more step unread.
  enum class Selections : std::uint8_t { kOnePerStep, kSeveralPerStep };

  StepStatistics(int ranks, Selections selections);

  void add(StepReport step);
  /// Adds a report that is read later, on request or when enough newer ones have been added. If a
  /// graph is capturing the current stream after follow_replays(), each replay adds a report.
  /// @throws any error from reading an older report
  void add_unread(UnreadReduction reduction);

  /// Starts a thread that reads reports as soon as they are ready, because replays call nothing on
  /// the host. All reductions must be those of `communicator`, with which the thread ends. A second
  /// call does nothing.
  void follow_replays(const std::shared_ptr<Communicator>& communicator);
  /// The first error that was found in a replay or by that thread, or null.
  std::exception_ptr late_error() const;

  /// These first read all unread reports, and wait for them and for all replays.
  /// @throws any error from reading one
  Step last();
  StepCounts counts();
  /// The counts of the reports that have been read by now.
  StepCounts counts_so_far() const;

  /// The reports of the newest step that all ranks have read, if they have failed closed or found a
  /// broken vector. Between the same two steps, all ranks get the same ones. It may wait and throw
  /// as steps() does.
  std::vector<Step> latest_failures();

  /// Whether steps are kept for steps() from now on.
  void watch(bool on);
  /// As ReducerHook::steps(). With kSeveralPerStep it may wait for the step before the newest.
  std::vector<Step> steps(std::int64_t first, bool all);
  /// As the methods of ReducerHook.
  void keep_steps_for_monitor();
  std::pair<std::vector<Step>, std::int64_t> take_steps_for_monitor(bool all);

  /// Restores saved counts and discards unread reports.
  void load(StepCounts counts);
  std::size_t unread() const;

 private:
  void read();
  void read_due();
  void wait_for_replays();
  void note_error();
  bool has_too_many_unread() const;
  bool is_next_done() const;
  bool is_next_due() const;
  std::int64_t end_of_steps(bool all) const;  // It needs `mutex_`.
  // These need `reading_`.
  void keep(StepReport step);
  bool read_next();
  void read_ready();
  void fetch_replays();
  void keep_replays_before(std::int64_t step);

  const bool has_several_;
  std::mutex reading_;     // serializes reading, to keep the step order; lock it before `mutex_`
  ReplayReports replays_;  // guarded by `reading_`
  std::atomic<bool> has_fallen_behind_ = false;
  mutable std::mutex mutex_;
  std::deque<UnreadReduction> unread_;
  StepCounts counts_;
  Step last_;
  bool watched_ = false;
  std::deque<Step> kept_;
  std::optional<std::deque<Step>> for_monitor_;
  std::deque<Step> failures_;           // those of the latest steps, for latest_failures()
  std::int64_t read_by_all_ = 0;        // the number of steps that every rank has read by now
  std::optional<at::Device> followed_;  // set by follow_replays()
  std::exception_ptr late_error_;
  std::jthread thread_;  // last, so that it ends before the members that it uses
};

}  // namespace byzccl::torch
