// SPDX-License-Identifier: MIT
// The inspection that compares the replicas of a C++ loop, and says what to repair.
//
// A rank reports only hashes. If those of replicas differ, the merging rank fetches the details of
// one rank in each set that has reported the same, and gives it all their votes. So the cost grows
// with the number of different reports, and not with the job.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>

#include "csrc/health/inspections/replica_findings.hpp"
#include "torch_ext/csrc/replicas/held_parameter.hpp"
#include "torch_ext/csrc/replicas/repair.hpp"
#include "torch_ext/csrc/replicas/vote.hpp"

namespace byzccl::torch::replicas {

/// It inspects after the backward pass and before the update. A parameter's key is its name, with a
/// number if an earlier one has the same. Each call must list the parameters in the same order.
///
/// LibTorch has no hook for loading an optimizer, so only the first check after a start or a load
/// shows that one rank has other state.
class ReplicaInspection {
 public:
  static constexpr const char* kName = health::kReplicas;

  struct Report {
    std::string nonce;      ///< Only the lowest rank has one, so the other reports can be equal.
    std::int64_t bits = 0;  ///< a hash of the checksums
    std::int64_t rows = 0;  ///< a hash of the details
    bool is_partial = false;
  };
  /// It is empty if the details of a replica have not arrived.
  using Merged = std::optional<Outcome>;

  /// Counts the in-place operations on the parameters from now on.
  /// @param parts  as in CommunicatorOptions; ranks with the same part are replicas
  ReplicaInspection(const HeldParameters& parameters, int parts);

  /// It waits for the tensors' devices, and throws what torch throws.
  /// @param details  gets what FetchDetails must return for this rank
  Report report(const health::Monitor& monitor, std::int64_t step, const HeldParameters& parameters,
                const NamedTensors& buffers, std::string& details);
  Merged merge(const health::Monitor& monitor, const health::ByRank<Report>& reports,
               const health::FetchDetails& fetch) const;
  /// Judges a periodic check. @param can_confirm  as in health::Confirmation::defer()
  health::Findings judge(const health::Monitor& monitor, std::int64_t step, const Merged& merged,
                         bool can_confirm);
  /// Judges a comparison that needs no confirmation.
  /// @param is_final  whether a damaged replica has no further chance of a repair
  health::Findings accept(const health::Monitor& monitor, std::int64_t step, const Merged& merged,
                          bool is_final = false);
  health::Confirmation& confirmation() { return findings_.confirmation(); }
  bool awaits_confirmation() const { return findings_.confirmation().is_waiting(); }
  /// As in health::Inspection. `later` may be null.
  health::Findings confirm(const health::Monitor& monitor, const Merged* later);
  /// The model may have got other values, so it also drops the repair.
  void after_load();

  /// Returns once what the last outcome asks of the replicas of this rank's part. That is nothing
  /// unless the monitor enforces.
  std::optional<RepairPlan> take_repair() { return std::exchange(repair_, std::nullopt); }
  /// Returns what a repair copies, without the state that is each rank's own. A write to these
  /// aliases does not count as one of the program.
  RepairedTensors repairable(const HeldParameters& parameters) const;
  const BufferScales& scales() const { return scales_; }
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
  Merged deferred_;                           // the outcome that waits for a confirmation
  std::map<std::int64_t, Numbers> reported_;  // the versions in each check whose outcome is due
  // The checks whose outcomes are due, and say nothing about the values loaded since.
  std::set<std::int64_t> before_load_;
  Numbers agreed_versions_;
  Numbers origins_;  // That of a parameter is 0 once the replicas have agreed on it.
  std::map<std::string, std::set<std::string>> last_own_state_;
  std::set<std::pair<std::string, std::string>> own_state_;  // It is no longer compared.
  bool has_masters_ = false;                                 // in the last report
  std::optional<RepairPlan> repair_;
  BufferScales scales_;
  std::int64_t damaged_replicas_ = 0;
};
BYZCCL_JSON_FIELDS(ReplicaInspection::Report, nonce, bits, rows, is_partial)

}  // namespace byzccl::torch::replicas
