// SPDX-License-Identifier: MIT
// The monitor's verdicts on devices, on collectives and on damage. It announces them, excludes the
// gradients and the hosts of faulty devices, and recalls the devices of earlier runs.

#pragma once

#include <byzccl/health.hpp>
#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/exclude_file.hpp"
#include "csrc/health/reporter.hpp"

namespace byzccl::health {

/// Returns the code of the message for the outcome of a Diagnosis, or "" if that is unknown.
const char* code_of_verdict(const std::string& outcome);

class Verdicts {
 public:
  Verdicts(Host& host, const Ranks& ranks, const Settings& settings, Record& record,
           Reporter& reporter);

  const Ranks& ranks() const { return ranks_; }
  /// Declares that ranks update parameters that others use.
  void note_shards() { has_shards_ = true; }
  bool has_shards() const { return has_shards_; }

  // Devices

  /// Returns the rank's last verdict that was not "healthy". "device" stays until it is released.
  std::optional<Verdict> verdict(int rank) const;
  bool is_faulty(int rank) const;
  Verdict verdict_of(std::int64_t step, int rank, const Diagnosis& diagnosis,
                     const Ranks& among) const;
  /// Returns the verdicts on `subjects`, and those on others that are news.
  /// @param among  the ranks that `diagnoses` numbers
  std::vector<Verdict> publish(std::int64_t step, const Diagnoses& diagnoses,
                               const std::vector<int>& subjects, const Ranks& among);
  /// Takes back a verdict that has proved wrong.
  void withdraw(std::int64_t step, int job_rank);
  void release(int rank);
  /// Returns the confirmed devices that the program has not handled.
  std::vector<Verdict> unhandled();
  void note_handled(const Verdict& verdict);

  // Damage and wrong collectives

  Standing standing_of_damage(std::int64_t step, const Notice& notice) const;
  void take_damage(const std::string& source, const Damaged& damage);
  /// Takes damage that this rank has found alone, when the log's writer may have ended.
  void take_last_damage(const std::string& source, Notice notice, bool is_lasting);
  void distrust(const std::string& source, const Distrusted& found);
  void take_wrong_result(const WrongResult& wrong);
  /// Lets the job go on. Returns whether there was ever damage or a wrong collective.
  bool release_collective();

  // The run log and the exclude file

  /// Writes the entries of the verdicts that stand.
  void repeat_verdicts();
  /// Adds the hosts of the faulty devices among `verdicts` to an exclude file.
  void list_hosts(const std::vector<Verdict>& verdicts,
                  const std::optional<std::filesystem::path>& path);
  /// Repeats failed writes, to the exclude files and to the run log.
  void flush();

  // Earlier runs

  /// Reads listed_hosts(), and warns if there are any.
  void check_exclude_file();
  /// Reads logged_faults() and last_attempt() from the log that this rank has just opened.
  void read_earlier_runs();
  /// Reads logged_faults() and listed_hosts() for a check that precedes those two calls.
  void recall_faults(const std::optional<std::filesystem::path>& log);
  /// Warns of those of these devices that are in the job.
  void warn_of_present(const FaultyDevices& faulty);
  /// The devices that earlier runs have confirmed, and none has released.
  std::set<Machine> known_faults() const;
  /// Those that the log names. Only its writer knows them, so checkpoints lack them.
  const FaultyDevices& logged_faults() const { return logged_faults_; }
  /// The hosts that the exclude file has listed from the start, and none has released.
  const std::set<std::string>& listed_hosts() const { return listed_hosts_; }
  /// The log's entry on the last earlier run that kThrowIfDamaged has stopped, unless a rank was
  /// released since; or null.
  const Json& last_attempt() const { return last_attempt_; }

 private:
  Verdict blank_verdict(std::int64_t step, const std::string& outcome,
                        const std::string& reason) const;
  std::vector<Verdict> announce(std::int64_t step, const Diagnosis& diagnosis,
                                const std::vector<int>& ranks, const Ranks& among);
  std::string exclude(const std::vector<Verdict>& verdicts);
  bool finds_shards();
  Json verdict_fields(const Verdict& verdict) const;
  void write_verdict(const Standing& standing);
  std::set<std::string> read_hosts(const std::filesystem::path& path);

  Host& host_;
  const Ranks& ranks_;
  const Settings& settings_;
  Record& record_;
  Reporter& reporter_;
  bool has_shards_ = false;
  std::set<int> excluded_;  // the job ranks whose verdict "device" has excluded their gradient
  std::vector<Verdict> unhandled_;
  int continuations_ = 0;  // how often the program has cleared the verdict "collective"
  std::map<std::filesystem::path, ExcludeFile> exclude_files_;
  FaultyDevices logged_faults_;
  std::set<std::string> listed_hosts_;
  Json last_attempt_;
};

}  // namespace byzccl::health
