// SPDX-License-Identifier: MIT
// The monitor acts on what the sources find: it alone changes the record, warns, writes the run log
// and the exclude file, and stops the job. docs/internals/architecture.md has a picture.

#pragma once

#include <atomic>
#include <byzccl/health.hpp>
#include <byzccl/warning.hpp>
#include <chrono>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/exclude_file.hpp"
#include "csrc/health/findings.hpp"
#include "csrc/health/host.hpp"
#include "csrc/health/ranks.hpp"
#include "csrc/health/record.hpp"
#include "csrc/health/run_log.hpp"
#include "csrc/health/settings.hpp"
#include "csrc/store/key_store.hpp"

namespace byzccl::health {

/// Returns the code of the message for the outcome of a Diagnosis, or "" if that is unknown.
const char* code_of_verdict(const std::string& outcome);

/// All ranks give it the same findings at the same step, so they act alike without a collective.
///
/// Once the log has started, say() and record_warning() are thread-safe. Python's GIL serializes
/// its other calls, but another thread may enter whenever the Host runs, so no reference into the
/// state outlives such a call.
class Monitor {
 public:
  /// `host` must outlive it.
  Monitor(Host& host, Ranks ranks);

  const Ranks& ranks() const { return ranks_; }
  const Settings& settings() const { return settings_; }
  const Record& record() const { return record_; }
  /// The sources of these ranks share it. It is null until connect().
  recovery::KeyStore* store() const { return store_.get(); }
  /// Runs `work`, which may wait for the store or a disk, and must not use the monitor.
  void block(const std::function<void()>& work) const { host_.block(work); }
  RunLog& log() const { return *log_; }
  /// For the thread that delivers the mail, which must not keep the monitor alive.
  const std::shared_ptr<RunLog>& shared_log() const { return log_; }

  /// A step writes an entry if the log has had none for so long.
  std::chrono::duration<double> heartbeat = std::chrono::minutes(1);

  // Setting up

  /// Warns if the exclude file lists a host of this job.
  void configure(Settings settings);
  /// Takes the settings before the ranks are known. configure() must follow.
  void preset(Settings settings) { settings_ = std::move(settings); }
  /// Reads known_faults() and listed_hosts() for a check that precedes configure() and open_log().
  void recall_faults(const std::optional<std::filesystem::path>& log);
  /// @param mail   carries the ranks' warnings to the one that writes the run log
  /// @param reads  whether this rank is about to open the log
  void connect(std::shared_ptr<recovery::KeyStore> store, std::shared_ptr<recovery::KeyStore> mail,
               bool reads);
  /// Begins a run in that file, or without a file. After an error, each step tries to open it.
  /// @throws std::filesystem::filesystem_error
  void open_log(const std::optional<std::filesystem::path>& path);
  /// Writes the start entry, which otherwise waits for the first other one.
  void start_log();
  /// Declares that ranks update parameters that others use.
  void note_shards() { has_shards_ = true; }

  // The steps

  /// These two enclose the findings of the sources about a step that has ended.
  void begin_findings(std::int64_t step);
  void end_findings(std::int64_t step);
  /// Repeats failed writes, and returns the confirmed devices that the program has not handled.
  std::vector<Verdict> before_action();
  void note_handled(const Verdict& verdict);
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
  /// The same for a save. A loop may just retry that, so it does not keep close() from throwing.
  bool has_refused_save() const { return has_refused_save_; }
  /// Ends the run, because of `error` if there is one. open_log() may begin another. With
  /// `may_stop`, it applies OnFault unless the job has failed or stopped already.
  /// @param is_stop  whether `error` is a FaultyDeviceError, which has its own entry
  void close(const std::optional<Warning>& error, bool is_stop, bool may_stop);

  // Findings

  /// @param is_of_subgroup  whether the source's notices and entries differ between subgroups
  void take(const std::string& source, const Finding& finding, bool is_of_subgroup = false);
  void take_all(const std::string& source, const Findings& findings, bool is_of_subgroup = false);
  /// Takes damage that this rank has found alone, when the log's writer may have ended.
  void take_last_damage(const std::string& source, Notice notice, bool is_lasting);
  /// Logs that the run has failed for what only this rank knows. It does not change the record.
  void tell_own_damage(Notice notice);
  /// Logs a message and writes its entry, with `more` fields. Returns whether it was due.
  bool tell(const Notice& notice, Json more = {});
  /// Logs a message on this rank, whichever it is, and passes it to record_warning().
  void say(const std::string& code, const Json& values, std::vector<int> job_ranks = {});
  void say(const Warning& warning);
  /// Takes what this rank has logged or thrown outside of the sources. Any thread may call it.
  void record_warning(const Warning& warning);
  /// Like record_warning(), for an exception. If it blames the log's writer, this rank may follow.
  void record_failure(const Warning& failure);
  /// Whether this rank has warned that an update has bypassed the reduction, as under local SGD.
  bool has_seen_bypass() const { return has_seen_bypass_; }
  /// Writes an entry to the run log, if this process has one.
  void write(const std::string& event, const Json& fields);
  /// Records a repair by check_replicas(), which has given its own warning.
  void note_repair(std::int64_t step, int rank, const std::string& place);

  // Checks

  std::int64_t checks() const { return counts_.at("checks"); }
  /// The most steps that a check's result has taken. No repair can begin before it arrives.
  std::int64_t longest_delay() const { return longest_delay_; }
  /// Takes the lowest rank's moment of a checked step, whose result has taken `delay` steps.
  void note_check(const std::optional<Moment>& moment, std::int64_t delay);
  /// Takes what an inspection has found in the check of `step`, and returns whether it has passed.
  /// An extra check makes no step clean, because the fault that has caused it may be rare.
  bool take_inspection(const std::string& source, std::int64_t step, const Findings& findings,
                       bool is_extra);
  /// Records that these inspections have no result in the check of `step`.
  void miss_inspections(const std::vector<std::string>& sources, const Missed& missed);
  /// Ends a check, given what it has found about the devices.
  void conclude(std::int64_t step, const Evidence& devices,
                const std::vector<std::string>& inspections);

  // Verdicts on devices

  /// Returns the rank's last verdict that was not "healthy". "device" stays until it is released.
  std::optional<Verdict> verdict(int rank) const;
  bool is_faulty(int rank) const;
  Verdict verdict_of(std::int64_t step, int rank, const Diagnosis& diagnosis,
                     const Ranks& among) const;
  /// Returns the verdicts on `subjects`, and those on others that are news.
  /// @param among  the ranks that `diagnoses` numbers
  std::vector<Verdict> publish(std::int64_t step, const Diagnoses& diagnoses,
                               const std::vector<int>& subjects, const Ranks& among);
  /// Adds the hosts of the faulty devices among `verdicts` to an exclude file.
  void list_hosts(const std::vector<Verdict>& verdicts,
                  const std::optional<std::filesystem::path>& path);
  void release(int rank);
  /// Lets the job go on. Returns whether there was ever damage or a wrong collective.
  bool release_collective();
  /// The devices that earlier runs have confirmed, and none has released.
  std::set<Machine> known_faults() const;
  /// The hosts that the exclude file has listed from the start, and none has released.
  const std::set<std::string>& listed_hosts() const { return listed_hosts_; }
  /// The log's entry on the last earlier run that kThrowIfDamaged has stopped, unless a rank was
  /// released since; or null.
  const Json& last_attempt() const { return last_attempt_; }

  // Metrics and checkpoints

  /// Returns the same keys throughout a job, each with the prefix "byzccl/".
  Metrics metrics() const;
  Saved saved() const;
  /// Warns, at most once between two steps, if what this rank saves now may be damaged.
  void warn_of_save();
  /// Takes a state of any number of ranks. Verdicts stay, unless the job `has_other_ranks`.
  void resume(const Saved& saved, bool has_other_ranks = false);
  /// Resumes from a checkpoint that was saved before `step`, and warns if it may be damaged.
  void load(std::int64_t step, const Saved& saved);
  /// Records that the findings of all ranks about the steps before `step` have been taken.
  /// @param has_passed  whether the model has just passed an inspection, after any repair
  void note_judged(std::int64_t step, bool has_passed);
  /// Continues among other processes, as a restarted job would. configure() must follow.
  void regroup(Ranks ranks);
  /// As in Record.
  void align(bool has_resumed) { record_.align(has_resumed); }
  void rewind(std::optional<std::int64_t> step) { record_.rewind(step); }

  /// Returns the text of a notice, in the host's language and with the advice on checkpoints.
  Warning worded(const Notice& notice) const;

 private:
  void take_damage(const std::string& source, const Damaged& damage);
  Standing standing_of_damage(std::int64_t step, const Notice& notice) const;
  void distrust(const std::string& source, const Distrusted& found);
  void take_wrong_result(const WrongResult& wrong);
  void miss(const Missed& missed);
  void correct_clean(const std::function<void()>& change);
  bool finds_shards();
  std::string advice(bool has_device) const;
  Json coverage() const;
  Verdict blank_verdict(std::int64_t step, const std::string& outcome,
                        const std::string& reason) const;
  std::vector<Verdict> announce(std::int64_t step, const Diagnosis& diagnosis,
                                const std::vector<int>& ranks, const Ranks& among);
  std::string exclude(const std::vector<Verdict>& verdicts);
  void withdraw(std::int64_t step, int job_rank);
  [[noreturn]] void stop(const std::vector<Standing>& causes, bool is_save);
  void warn_of_present(const FaultyDevices& faulty);
  void warn_of_load(const Saved& saved);
  void log_load(std::int64_t step, const Saved& saved);
  void read_earlier_runs();
  void take_over_log(std::int64_t step);
  void write_check(std::int64_t step);
  void write_verdict(const Standing& standing);
  void repeat_verdicts();
  Json verdict_fields(const Verdict& verdict) const;
  void write_start();
  Warning with_step(Warning warning) const;
  void keep(const Warning& warning);
  void pass_on_warnings(bool is_urgent = false);
  void log_last_error(const Warning& error);
  std::set<std::string> read_hosts(const std::filesystem::path& path);
  void use_log(const std::function<void()>& work);
  void flush();
  bool has_failed() const;
  void end_run(const std::optional<Warning>& error, bool is_stop);
  void close_log(bool has_error);

  Host& host_;
  Ranks ranks_;
  Settings settings_;
  Record record_;
  const std::shared_ptr<RunLog> log_ = std::make_shared<RunLog>();
  std::shared_ptr<recovery::KeyStore> store_;
  std::map<std::pair<std::string, std::string>, std::int64_t> occurrences_;  // by code and key
  Counters counts_;
  std::atomic<std::int64_t> step_ = 0;  // that of the findings that come without one
  std::int64_t longest_delay_ = 0;
  std::optional<std::int64_t> checked_;
  Record::Outcome outcome_ = Record::Outcome::kNotCovered;
  std::int64_t misses_ = 0;  // in a row
  std::string why_missed_;
  std::set<int> excluded_;  // the job ranks whose verdict "device" has excluded their gradient
  std::vector<Verdict> unhandled_;
  int continuations_ = 0;  // how often the program has cleared the verdict "collective"
  bool has_stopped_ = false;
  bool has_refused_save_ = false;
  bool has_warned_of_save_ = false;
  bool has_shards_ = false;
  std::map<std::filesystem::path, ExcludeFile> exclude_files_;
  FaultyDevices logged_faults_;  // Only the log's writer knows them, so checkpoints lack them.
  std::set<std::string> listed_hosts_;
  Json last_attempt_;
  Json unlogged_load_;                     // the entry for a load before the start
  std::optional<std::int64_t> failed_at_;  // the last step before an exception
  std::atomic<bool> has_steps_ = false;
  std::atomic<bool> has_ended_ = false;  // The store may then have gone.
  std::atomic<bool> has_seen_bypass_ = false;
  bool has_failed_to_open_ = false;
};

}  // namespace byzccl::health
