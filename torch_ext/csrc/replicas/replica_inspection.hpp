// SPDX-License-Identifier: MIT
// The inspection that compares the replicas of a C++ loop, and says what to repair.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>

#include "csrc/health/inspections/replica_findings.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/replicas/held_parameter.hpp"
#include "torch_ext/csrc/replicas/repair.hpp"
#include "torch_ext/csrc/replicas/vote.hpp"

namespace byzccl::torch::replicas {

/// It inspects after the backward pass and before the update. A parameter's key is its name, with a
/// number if an earlier one has the same. Each call must list the parameters in the same order.
class ReplicaInspection {
 public:
  static constexpr const char* kName = health::kReplicas;

  struct Report {
    health::Json hashes;  ///< for merge()
    std::string details;  ///< what FetchDetails must return for this rank
  };

  /// Counts the in-place operations on the parameters from now on.
  /// @param parts  as in CommunicatorOptions; ranks with the same part are replicas
  ReplicaInspection(const HeldParameters& parameters, int parts);

  /// It waits for the tensors' devices, and throws what torch throws.
  Report report(const health::Monitor& monitor, std::int64_t step, const HeldParameters& parameters,
                const NamedTensors& buffers);
  /// Fetches details only if the hashes of replicas differ.
  health::Json merge(const health::Monitor& monitor, const health::ReportsByRank& reports,
                     const FetchDetails& fetch) const;
  /// @param is_final  whether a damaged replica has no further chance of a repair
  health::Findings judge(const health::Monitor& monitor, std::int64_t step,
                         const health::Json& merged, bool is_final = false);
  /// The model may have got other values, so it also drops the repair.
  void after_load();

  /// Returns once what the last outcome asks of the replicas of this rank's part. That is nothing
  /// unless the monitor enforces.
  std::optional<RepairPlan> take_repair() { return std::exchange(repair_, std::nullopt); }
  /// Returns what a repair copies, without the state that is each rank's own. A write to these
  /// aliases does not count as one of the program.
  RepairedTensors repairable(const HeldParameters& parameters) const;
  /// The metric "damaged_replicas".
  std::int64_t damaged_replicas() const { return damaged_replicas_; }

 private:
  using Numbers = std::map<std::string, std::int64_t>;

  std::map<std::string, at::Tensor> shared_state(const std::string& key,
                                                 const HeldParameter& held) const;
  Keys spread_to(std::int64_t step, const Outcome& outcome);
  void note_agreement(std::int64_t step, const Outcome& outcome);
  void note_own_state(const Outcome& outcome);

  int parts_;
  ReplicaVote vote_;
  health::ReplicaFindings findings_;
  std::map<std::int64_t, Numbers> reported_;  // the versions in each check whose outcome is due
  // The checks whose outcomes are due, and say nothing about the values loaded since.
  std::set<std::int64_t> before_load_;
  Numbers agreed_versions_;
  Numbers origins_;  // That of a parameter is 0 once the replicas have agreed on it.
  std::map<std::string, std::set<std::string>> last_own_state_;
  std::set<std::pair<std::string, std::string>> own_state_;  // It is no longer compared.
  bool has_masters_ = false;                                 // in the last report
  std::optional<RepairPlan> repair_;
  std::int64_t damaged_replicas_ = 0;
};

}  // namespace byzccl::torch::replicas
