// SPDX-License-Identifier: MIT
// What one run's own entries say about its model, from its start or a load until the next load.

#pragma once

#include <byzccl/checkpoints.hpp>
#include <byzccl/health.hpp>
#include <cstdint>
#include <deque>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/history/fields.hpp"

namespace byzccl::health {

inline constexpr double kNever = std::numeric_limits<double>::infinity();
inline constexpr double kLongAgo = -kNever;

/// History links the runs, and judges what only other runs can tell.
struct Run {
  /// A run may have taken this many steps more than its log shows, because entries come late.
  static constexpr std::int64_t kUnloggedSteps = 3;

  /// The beginning of a step.
  struct Point {
    double time = kLongAgo;
    std::int64_t step = -1;
  };

  /// It holds the checkpoints after `from`, up to and including `to`.
  struct Span {
    Point from;
    Point to;
  };

  /// Runs on the same devices share them, which saves memory in a large job.
  struct Devices {
    std::vector<Machine> in_order;
    std::set<Machine> all;
    std::int64_t in_row = 1;
  };

  /// A device that was confirmed as faulty, and has not been released.
  struct Fault {
    std::int64_t job_rank = 0;
    std::optional<std::int64_t> row;
    std::string remark;
  };

  /// A load changes none of this.
  struct Writer {
    std::size_t first = 0;  ///< the index of the run that its start has begun
    std::string id;         ///< It is empty up to 0.8.0.
    std::string process;
    std::int64_t serial = 0;
    std::optional<double> start_time;  ///< It is absent until the start is read.
    bool is_whole = false;             ///< whether that start was no repetition
    bool has_steps = false;
    bool has_saves = false;  ///< whether it records its checkpoints
    /// Whether it would have logged a search of its model for a save or at its end, and has not.
    bool lacks_search = false;
    std::shared_ptr<const Devices> devices = std::make_shared<Devices>();
    std::int64_t unlogged = kUnloggedSteps;
    bool has_device_errors = false;  ///< whether further ones could confirm a device
    std::set<Machine> confirmed;
    std::set<Machine> listed;  ///< the faulty devices of its last check
    std::vector<Fault> faults;
    std::optional<std::string> remark_on_collective;
    std::string unseen;
  };

  void add_step(std::int64_t step, double time);
  void add_check(std::int64_t step, const Json& entry);
  /// Takes an entry after which the model may be damaged.
  void add_failure(const Json& entry);
  /// Takes a finding that a healthy program may have caused.
  void add_doubt();
  /// Takes an entry "judged".
  void add_judgement(std::int64_t step, const Json& entry);
  /// Takes the load of an unknown checkpoint. No later check has seen the values before it.
  void add_unknown_load();
  /// Assumes that the device of the first error has been confirmed, which voids all later checks.
  void fail_since_first_error();
  /// Assumes the worst of some missing entries.
  void lose_entries(const std::string& what);

  /// Returns nothing for a checkpoint after the last check, unless the run has failed.
  std::optional<CheckpointStatus> status(double saved) const;
  /// The same for the checkpoint from which another run has resumed at `step`.
  std::optional<CheckpointStatus> status_of_step(std::int64_t step) const;
  /// Whether it has failed before any check that still counts.
  bool has_failed_at_once() const;
  bool has_used_any(const std::set<Machine>& machines) const;

  std::size_t index = 0;
  std::size_t latest = 0;  ///< for a writer's first run, the index of its last one
  std::size_t log = 0;
  Writer writer;
  /// Whether it stands for runs of which the log has no entry.
  bool is_unknown = false;

  // It may have saved the checkpoints from `began` on, and before `until`.
  double began = kLongAgo;
  double until = kNever;
  double last_time = kLongAgo;      ///< of its entries
  double last_training = kLongAgo;  ///< the same, without those that a process writes as it exits
  bool has_end = false;

  std::optional<std::int64_t> first_logged_step;
  std::optional<std::int64_t> first_step;  ///< It changes if the run loads a checkpoint.
  std::int64_t last_step = 0;
  bool has_trained = false;
  /// The runs from whose checkpoint this one may have resumed, the most probable first.
  std::vector<std::size_t> parents;
  bool began_damaged = false;

  std::optional<Point> clean;  ///< the last one among this run's own checks
  std::optional<std::int64_t> clean_optimizer_step;
  /// Each `last_clean_time` that a state of this run may have. They tell which run has saved one.
  std::vector<double> clean_times;
  bool has_passed = false;
  std::int64_t judged = -1;  ///< No finding about an earlier step was outstanding.

  /// Up to 0.8.0, it lasts. Another rank may have logged it before rank 0 logs its last check.
  bool has_ended_damaged = false;
  bool has_found_damage = false;      ///< whether it has failed for more than a device's errors
  std::optional<Point> failed_since;  ///< the last clean one, while the model may be damaged
  /// Only the check of a later step can end the failure. Results may arrive out of order.
  std::int64_t failed_at = -1;
  std::vector<Span> failures;   ///< those that have ended
  std::vector<Span> abandoned;  ///< the steps before each add_unknown_load()
  std::vector<Span> doubts;     ///< between the passed checks around each add_doubt()
  std::string gap;              ///< what is missing from its entries
  std::string inherited_gap;    ///< the same, if that is why it `began_damaged`

  /// When the checks began. Logs of 0.4.0 show that only by their entries for steps.
  std::map<std::int64_t, double> check_times;
  std::deque<std::pair<std::int64_t, double>> recent_steps;

 private:
  void fail(Point since);
  void recover(Point at);
};

}  // namespace byzccl::health
