// SPDX-License-Identifier: MIT
// What the entries of a run log say about the job's models at any time, across its restarts.
//
// A checkpoint is judged by the time at which it was saved, so every run that was training then
// must vouch for it. Where entries are missing, the worst that they could have said is assumed.

#pragma once

#include <byzccl/checkpoints.hpp>
#include <byzccl/error.hpp>
#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <tuple>
#include <vector>

#include "csrc/health/advice.hpp"
#include "csrc/health/history/entries.hpp"
#include "csrc/health/history/identity.hpp"
#include "csrc/health/history/parts.hpp"
#include "csrc/health/history/run.hpp"
#include "csrc/health/json.hpp"
#include "csrc/health/record.hpp"

namespace byzccl::health {

/// Returns "clean", "unchecked" or "may be damaged".
const char* name_of(CheckpointStatus status);

/// A `log` numbers the files of one model. It is 0 for the path that the program has named. A `run`
/// is what add() has returned, and covers all that a writer has logged after one start.
class History {
 public:
  struct Judgement {
    CheckpointStatus status = CheckpointStatus::kUnchecked;
    std::string gap = {};    ///< what is missing from a run that does not vouch
    bool is_shared = false;  ///< whether runs that have written one file at once disagree
    bool is_unseen = false;  ///< whether the status is only for a save that byzccl has not seen
  };
  struct Faults {
    std::vector<std::int64_t> ranks;
    std::vector<Machine> devices;
  };

  // Each log's entries are given in order.

  /// Returns the entry's run, or nothing if it only repeats an earlier one. @throws MalformedEntry
  std::optional<std::size_t> add(std::size_t log, const Json& entry);
  /// The same for a step.
  std::optional<std::size_t> add_step(std::size_t log, const LoggedStep& step);
  /// @param is_one_entry  whether just one entry is cut off. Up to 0.8.0 that is ignored.
  void note_gap(std::size_t log, const std::string& what, bool is_one_entry = false);
  /// Takes the markers ahead of the entries.
  void note_markers(std::size_t log, Markers markers);
  /// Lets the markers up to that time count as gaps. Each start does that too.
  void apply_markers(std::size_t log, double until = kNever);

  /// Judges a checkpoint that was saved at that Unix time.
  Judgement judge(double saved) const;
  /// Returns the recorded checkpoints with the same base_name(), the oldest first.
  std::span<const Identity> identities(const std::filesystem::path& checkpoint) const;
  /// Whether a checkpoint had that file name. Files that were saved beside one do not count.
  bool has_saved(const std::string& name) const { return saved_names_.contains(name); }
  /// If the run at that time records its checkpoints, returns the time of its last entry.
  std::optional<double> recorded_until(double time) const;
  /// Whether a start or a load lies between these times, so that the steps may have gone back.
  bool has_restart(double after, double until) const;
  /// Returns the history in which every current run has just confirmed a fault.
  History after_fault() const;
  bool has_runs() const;
  /// Returns the runs that no restart has replaced.
  std::vector<std::size_t> current_runs() const;
  std::size_t log_of(std::size_t run) const { return runs_.at(run).log; }
  /// Whether the run has resumed from a checkpoint that may be damaged.
  bool began_damaged(std::size_t run) const { return latest(run).began_damaged; }
  /// Returns the id and the last serial number of the newest run in log 0. The id may be empty.
  std::pair<std::string, std::int64_t> newest_id() const;

  /// Returns the devices that any run has confirmed, and none has released since.
  FaultyDevices faulty_devices() const;
  /// Returns those that are confirmed and not released: the job ranks of this run, and the devices
  /// of any run in its log.
  Faults faults(std::size_t run) const;
  /// Returns the row of the rank that a verdict names, or nothing if that is in another group.
  std::optional<std::int64_t> row_of(std::size_t run, const Json& verdict) const;
  /// The last entry "attempt" of log 0, unless a rank was released since; or null.
  const Json& last_attempt() const { return last_attempt_; }

  /// Returns the last clean step for the entry of a fault, which add() has just taken. A checkpoint
  /// knows only the checks before it, whereas the log also has the later ones.
  std::optional<Moment> last_clean(std::size_t run, const Json& fault) const;
  /// Returns what to add to the advice for such an entry: if it counts reductions, and if the fault
  /// is rare.
  std::string remark_on(std::size_t run, const Json& fault) const;
  /// Returns what the newest run adds to a statement about the clean step, or an empty text.
  std::string remarks() const;

  /// All of its state, for a Summary.
  auto members(this auto& self) {
    return std::tie(self.runs_, self.logs_, self.starts_, self.releases_, self.identities_,
                    self.saved_names_, self.last_attempt_);
  }

 private:
  struct Confirmed {
    std::int64_t step = 0;
    double time = 0;  ///< of the last entry that names the device
  };

  struct Log {
    std::optional<std::size_t> newest;  ///< the run that has started last
    std::set<std::size_t> open;         ///< the elements of `runs_` whose `until` is kNever
    std::map<std::string, std::size_t> runs_by_id;
    Markers markers;
    std::map<Machine, Confirmed> faulty;
  };

  const Run& latest(std::size_t run) const { return runs_[runs_.at(run).latest]; }
  Run& latest(std::size_t run) { return runs_[runs_.at(run).latest]; }
  std::optional<std::size_t> find(std::size_t log, const std::string& id);
  Run& append(std::size_t log, double began);
  std::size_t begin(std::size_t log, const std::string& id, double time);
  std::size_t begin_without_start(std::size_t log, const std::string& id, double time);
  std::optional<std::size_t> add_start(std::size_t log, const std::string& id, const Json& entry);
  void reopen(Run& run);
  Run& split(std::size_t run, double time);
  void reach(Run& run, std::int64_t step);
  void find_parent(Run& run, std::int64_t step, std::optional<double> clean_time);
  void add_finding(Run& run, const Json& entry, std::int64_t step);
  void add_save(const Json& entry, std::optional<std::size_t> run);
  void lose_entries(Run& run, const std::string& what);
  void count_entries(Run& run, std::int64_t last);
  void void_checks_before_loads(const Run& run);
  void note_incident(Run& run, const Json& entry, std::int64_t step);
  void release(const Run& run, const Machine& machine);
  double end_of(const Run& run) const;
  Judgement with_later_runs(const Run& run, std::optional<CheckpointStatus> own) const;
  CheckpointStatus by_next_check(const Run& run) const;

  /// Each start and each load of a state begins an element. A `run` is the index of its first one.
  std::vector<Run> runs_;
  std::map<std::size_t, Log> logs_;
  std::multimap<double, std::size_t> starts_;                // the runs, by the time of their start
  std::map<Machine, double> releases_;                       // the time of the last one
  std::map<std::string, std::vector<Identity>> identities_;  // by base_name()
  std::set<std::string> saved_names_;
  Json last_attempt_;
};

}  // namespace byzccl::health
