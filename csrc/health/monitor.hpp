// SPDX-License-Identifier: MIT
// The monitor acts on what the sources find: it alone changes the record, warns, writes the run log
// and the exclude file, and stops the job. docs/internals/architecture.md has a picture.

#pragma once

#include <byzccl/health.hpp>
#include <byzccl/warning.hpp>
#include <cstdint>
#include <deque>
#include <filesystem>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/checks.hpp"
#include "csrc/health/reporter.hpp"
#include "csrc/health/verdicts.hpp"

namespace byzccl::health {

/// Owns the record and three parts, passes each finding to its part, and applies OnFault. All ranks
/// give it the same findings at the same step, so they act alike without a collective.
///
/// Only the Reporter has thread-safe methods. Python's GIL serializes all other calls, but another
/// thread may enter whenever the Host runs, so no reference into the state of the monitor or of a
/// part outlives such a call.
class Monitor {
 public:
  /// `host` must outlive it.
  Monitor(Host& host, Ranks ranks);

  const Ranks& ranks() const { return ranks_; }
  const Settings& settings() const { return settings_; }
  const Record& record() const { return record_; }
  Reporter& reporter() { return reporter_; }
  const Reporter& reporter() const { return reporter_; }
  Verdicts& verdicts() { return verdicts_; }
  const Verdicts& verdicts() const { return verdicts_; }
  Checks& checks() { return checks_; }
  const Checks& checks() const { return checks_; }

  // Setting up

  /// Warns if the exclude file lists a host of this job.
  void configure(Settings settings);
  /// Takes the settings before the ranks are known. configure() must follow.
  void preset(Settings settings) { settings_ = std::move(settings); }
  /// Begins a run in that file, or without a file, and learns from the file's earlier runs. After
  /// an error, each step tries to open it.
  /// @throws std::filesystem::filesystem_error
  void open_log(const std::optional<std::filesystem::path>& path);

  // The steps

  /// @param is_of_subgroup  whether the source's notices and entries differ between subgroups
  void take(const std::string& source, const Finding& finding, bool is_of_subgroup = false);
  void take_all(const std::string& source, const Findings& findings, bool is_of_subgroup = false);
  /// Repeats failed writes, and returns the confirmed devices that the program has not handled.
  std::vector<Verdict> before_action();
  /// Applies OnFault. Call it on all ranks before each step.
  /// @param may_stop  false if a source needs another step before the job stops
  /// @throws FaultyDeviceError
  void act(bool may_stop = true);
  /// Applies OnFault to damage at once. @throws FaultyDeviceError
  void stop_if_damaged(bool is_save = false);
  /// Stops a save for damage that this rank has found alone. The record stays equal on all ranks,
  /// so a job that catches the error goes on until a check finds the damage.
  [[noreturn]] void stop_save(Notice notice, const char* outcome = "damage");
  /// Whether the program has got the error of a stop since its last step, other than from a save.
  bool has_stopped() const { return has_stopped_; }
  /// Begins a block in which the program deals with damage to the model itself. No save is refused
  /// in it, and what is found about its steps stops no job, also if that arrives after the block.
  /// A block with steps must be on all ranks. Blocks may be nested.
  /// @param step  the next one
  void allow_damage(std::int64_t step);
  void end_allowance(std::int64_t step);
  bool is_damage_allowed() const { return allowances_ > 0; }
  bool allows_damage(std::int64_t step) const;
  /// Ends the run, because of `error` if there is one. open_log() may begin another. With
  /// `may_stop`, it applies OnFault unless the job has failed or stopped already.
  /// @param is_stop  whether `error` is a FaultyDeviceError, which has its own entry
  void close(const std::optional<Warning>& error, bool is_stop, bool may_stop);

  // Checkpoints

  Saved saved() const;
  /// Warns, at most once between two steps, if what this rank saves now may be damaged.
  void warn_of_save();
  /// Takes a state of any number of ranks. Verdicts stay, unless the job `has_other_ranks`.
  void resume(const Saved& saved, bool has_other_ranks = false);
  /// Resumes from a checkpoint that was saved before `step`, and warns if it may be damaged.
  void load(std::int64_t step, const Saved& saved);
  /// Continues among other processes, as a restarted job would. configure() must follow.
  void regroup(Ranks ranks);
  /// As in Record.
  void align(bool has_resumed) { record_.align(has_resumed); }
  void rewind(std::optional<std::int64_t> step) { record_.rewind(step); }

 private:
  std::vector<Standing> causes() const;
  [[noreturn]] void stop(const std::vector<Standing>& causes, bool is_save);
  void warn_of_load(const Saved& saved);

  Host& host_;
  Ranks ranks_;
  Settings settings_;
  Record record_;
  Reporter reporter_;
  Verdicts verdicts_;
  Checks checks_;
  bool has_stopped_ = false;
  /// A loop may catch that error, so it does not keep close() from throwing.
  bool has_refused_save_ = false;
  int allowances_ = 0;                                         // the open blocks
  std::deque<std::pair<std::int64_t, std::int64_t>> allowed_;  // their first steps, and their ends
  bool has_warned_of_save_ = false;
};

}  // namespace byzccl::health
