// SPDX-License-Identifier: MIT
// The monitor's output: its messages, its metrics and the run log. It does not change the record.

#pragma once

#include <atomic>
#include <byzccl/warning.hpp>
#include <chrono>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/host.hpp"
#include "csrc/health/ranks.hpp"
#include "csrc/health/record.hpp"
#include "csrc/health/run_log.hpp"
#include "csrc/health/settings.hpp"
#include "csrc/store/key_store.hpp"

namespace byzccl::health {

/// Once the log has started, say() and record_warning() are thread-safe.
class Reporter {
 public:
  /// What metrics() reports about the checks.
  struct Counts {
    std::int64_t checks = 0;
    std::int64_t missed_checks = 0;
    std::int64_t damaged_replicas = 0;
    bool have_checks_ended = false;
  };

  /// @param repeat_verdicts  writes the verdicts that stand, when this rank begins to write a log
  Reporter(Host& host, const Ranks& ranks, const Settings& settings, const Record& record,
           std::function<void()> repeat_verdicts);

  Counts counts;
  /// A step writes an entry if the log has had none for so long.
  std::chrono::duration<double> heartbeat = std::chrono::minutes(1);

  // The store

  /// @param mail   carries the ranks' warnings to the one that writes the run log
  /// @param reads  whether this rank is about to open the log
  void connect(std::shared_ptr<recovery::KeyStore> store, std::shared_ptr<recovery::KeyStore> mail,
               bool reads);
  /// The sources of these ranks share it. It is null until connect().
  recovery::KeyStore* store() const { return store_.get(); }
  /// Runs `work`, which may wait for the store or a disk, and must not use the monitor.
  void block(const std::function<void()>& work) const { host_.block(work); }
  /// Returns the text that has reached the store first under `key`, or `own` if there is no store
  /// or it fails. The ranks thus agree on a text without waiting for each other.
  std::string first_in_store(const std::string& key, const std::string& own) const;

  // The run log

  RunLog& log() const { return *log_; }
  /// For the thread that delivers the mail, which must not keep the monitor alive.
  const std::shared_ptr<RunLog>& shared_log() const { return log_; }
  /// Begins a run in that file, or without a file. After an error, each step tries to open it.
  /// @param has_stopped  whether OnFault has stopped the run that is still open, if there is one
  /// @throws std::filesystem::filesystem_error
  void begin_run(const std::optional<std::filesystem::path>& path, bool has_stopped);
  /// Writes the start entry, which otherwise waits for the first other one.
  void start_log();
  /// Writes an entry to the run log, if this process has one.
  void write(const std::string& event, const Json& fields);
  /// Like write(), but also on another rank whose host shares the file, and after the run's end.
  void write_from_any_rank(const std::string& event, const Json& fields);
  /// Repeats failed writes.
  void flush_log();
  /// Logs that a checkpoint is loaded that was saved before `step`.
  void log_load(std::int64_t step, const Saved& saved);
  /// Logs once in a run that the program saves in a way that byzccl sees.
  void log_search();
  /// Logs the error that ends the run, unless record_failure() has just got one.
  void log_last_error(const Warning& given);
  void end_run(bool has_error);

  // The steps

  /// These two enclose the findings of the sources about a step that has ended.
  void begin_findings(std::int64_t step);
  void end_findings(std::int64_t step);
  /// The step of the findings that come without one.
  std::int64_t step() const { return step_; }
  void note_step(std::int64_t step) { step_ = step; }

  // Messages

  /// Logs a message and writes its entry, with `more` fields. Returns whether it was due.
  bool tell(const Notice& notice, Json more = {});
  /// Logs that the run has failed for what only this rank knows.
  /// @param is_proof  as in Failed
  void tell_own_damage(Notice notice, bool is_proof = true);
  /// Logs a message on this rank, whichever it is, and passes it to record_warning().
  void say(const std::string& code, const Json& values, std::vector<int> job_ranks = {});
  void say(const Warning& warning);
  /// Takes what this rank has logged or thrown outside of the sources. Any thread may call it.
  void record_warning(const Warning& warning);
  /// Like record_warning(), for an exception. If it blames the log's writer, this rank may follow.
  void record_failure(const Warning& failure);

  /// Returns the text of a notice, in the host's language and with the advice on checkpoints.
  Warning worded(const Notice& notice) const;
  /// Returns the advice on checkpoints.
  std::string advice(bool has_device) const;
  /// Returns the field of an entry that lists what the sources have not covered, or null.
  Json coverage() const;
  /// Returns the same keys throughout a job, each with the prefix "byzccl/".
  Metrics metrics() const;

 private:
  enum class Search : std::uint8_t { kNone, kDue, kLogged };

  void write_start();
  void pass_on_search();
  void take_over_log(std::int64_t step);
  void use_log(const std::function<void()>& work);
  Warning with_step(Warning warning) const;
  void keep(const Warning& warning);
  void pass_on_warnings(bool is_urgent = false);
  bool has_failed() const;
  void close_log(bool has_error);

  Host& host_;
  const Ranks& ranks_;
  const Settings& settings_;
  const Record& record_;
  const std::function<void()> repeat_verdicts_;
  const std::shared_ptr<RunLog> log_ = std::make_shared<RunLog>();
  std::shared_ptr<recovery::KeyStore> store_;
  std::map<std::pair<std::string, std::string>, std::int64_t> occurrences_;  // by code and key
  std::atomic<std::int64_t> step_ = 0;
  Json unlogged_load_;                     // the entry for a load before the start
  std::optional<std::int64_t> failed_at_;  // the last step before an exception
  std::atomic<Search> search_ = Search::kNone;
  std::atomic<bool> has_steps_ = false;
  std::atomic<bool> has_ended_ = false;  // The store may then have gone.
  bool has_failed_to_open_ = false;
};

}  // namespace byzccl::health
