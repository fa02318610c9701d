// SPDX-License-Identifier: MIT
// The inspection that compares the replicas of a model, and says what to repair. Python and C++
// loops only tell it which tensors a rank holds.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/inspections/replica_findings.hpp"
#include "torch_ext/csrc/replicas/held_parameter.hpp"
#include "torch_ext/csrc/replicas/repair.hpp"
#include "torch_ext/csrc/replicas/replica_reports.hpp"

namespace byzccl::torch::replicas {

/// Parameters without keys of their own must come in the same order in each call.
class ReplicaInspection {
 public:
  static constexpr const char* kName = health::kReplicas;

  struct Options {
    /// Whether the caller uses note_loaded_state(). LibTorch has no hook for loading an optimizer,
    /// so there only the first check after a start or a load shows that one rank has other state.
    bool sees_loads = false;
    bool keys_vary = false;  ///< as in merge_reports()
  };
  /// What a rank holds in one check.
  struct Model {
    HeldParameters parameters;
    NamedTensors buffers = {};  ///< those that a repair may replace if they are ruined
    bool has_others = false;    ///< whether it stores further tensors
    bool has_masters = false;   ///< whether master weights are among the parameters, but unmarked
    bool is_in_pass = false;    ///< as in Outcome
    std::int64_t position = 0;  ///< as in Replica, and so is the next
    std::optional<std::int64_t> agreements = std::nullopt;
  };
  using Report = ReplicaReport;
  /// It is empty if the details of a replica have not arrived.
  using Merged = std::optional<Outcome>;

  /// Counts the in-place operations on the parameters from now on.
  ReplicaInspection(const HeldParameters& parameters, Options options);

  /// It waits for the tensors' devices, and throws what torch throws.
  /// @param details  gets what FetchDetails must return for this rank
  Report report(const health::Monitor& monitor, std::int64_t step, const Model& model,
                std::string& details);
  Merged merge(const health::Monitor& monitor, const health::ByRank<Report>& reports,
               const health::FetchDetails& fetch) const {
    return merge_reports(monitor, vote_, reports, fetch, options_.keys_vary);
  }
  /// @param can_confirm  whether an update can be seen
  health::Findings judge(const health::Monitor& monitor, std::int64_t step, const Merged& merged,
                         bool can_confirm, bool can_repair);
  /// As in health::Inspection.
  health::Findings confirm(const health::Monitor& monitor, const std::optional<Merged>& later,
                           bool can_repair);
  health::Confirmation& confirmation() { return findings_.confirmation(); }
  bool awaits_confirmation() const { return findings_.confirmation().is_waiting(); }

  /// These two enclose a comparison between two steps. It needs no confirmation, and leaves the
  /// checks under way alone.
  /// @param is_final  whether a damaged replica has no further chance of a repair
  void begin_out_of_turn(bool is_final);
  void end_out_of_turn();

  /// Notes the values with which this replica has begun, by key, unless they are known. A first
  /// report would come too late for that. Undefined values count as equal on all ranks.
  void note_origins(const NamedTensors& values);
  void forget_origins() { origins_.clear(); }
  /// An optimizer has loaded its state, for which `mark` stands. That applies to all parameters,
  /// because each rank of a sharded optimizer steps other ones.
  void note_loaded_state(std::int64_t mark);
  /// The model may have got other values, so it also drops the repairs.
  void after_load();
  /// Takes the learnt keys of these names out of a check's report, and returns them.
  std::set<std::string> drop_learnt(std::int64_t step, const std::set<std::string>& names);

  /// Returns once what the last outcome asks of each group of replicas. That is nothing unless the
  /// monitor enforces.
  std::vector<RepairPlan> take_repairs() { return std::exchange(repairs_, {}); }
  /// Returns what a repair copies, without the state that is each rank's own. A write to these
  /// aliases does not count as one of the program.
  RepairedTensors repairable(const HeldParameters& parameters) const;
  const BufferScales& scales() const { return scales_; }

  /// The outcome that has last decided a check, and the parameters that this rank had in it.
  const Outcome& last() const { return last_; }
  std::int64_t compared() const { return compared_; }
  /// The metric "damaged_replicas".
  std::int64_t damaged_replicas() const { return damaged_replicas_; }

 private:
  using Numbers = std::map<std::string, std::int64_t>;
  struct Reported {
    std::string name;
    std::int64_t version = 0;
    bool is_learnt = false;
  };
  /// A report whose outcome is due.
  struct Due {
    std::map<std::string, Reported> parameters = {};
    bool has_masters = false;
    bool has_other_state = false;   ///< whether an optimizer or the model has loaded since
    bool has_other_values = false;  ///< whether the model has, which then needs no repair
  };
  struct OutOfTurn {
    bool is_final = false;
    std::map<std::int64_t, Due> periodic;
  };

  std::map<std::string, at::Tensor> shared_state(const std::string& key,
                                                 const HeldParameter& held) const;
  std::int64_t origin_of(const Row& row);
  health::Findings accept(const health::Monitor& monitor, std::int64_t step, const Merged& merged,
                          bool can_repair);
  void plan_repairs(const Due& due, const Outcome& outcome);
  void note_agreement(const Due& due, const Outcome& outcome);
  void note_own_state(const Outcome& outcome);

  Options options_;
  ReplicaVote vote_;
  health::ReplicaFindings findings_;
  std::map<std::int64_t, Due> due_;  // by step
  std::optional<OutOfTurn> out_of_turn_;
  Merged deferred_;  // the outcome that waits for a confirmation
  Outcome last_;
  Numbers agreed_versions_;
  Numbers origins_;  // That of a parameter is 0 once the replicas have agreed on it.
  std::set<std::pair<std::string, std::string>> own_state_;  // It is no longer compared.
  std::vector<RepairPlan> repairs_;
  BufferScales scales_;
  std::int64_t compared_ = 0;
  std::int64_t damaged_replicas_ = 0;
};

}  // namespace byzccl::torch::replicas
