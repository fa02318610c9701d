// SPDX-License-Identifier: MIT
// Creates the Reduction of an exchange on which the ranks have agreed, with its votes and budget.

#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/device_voting.hpp"
#include "csrc/collective/reduction.hpp"
#include "csrc/communicator/call_agreement.hpp"
#include "csrc/communicator/fusing.hpp"

namespace byzccl {

/// After a PeerError the object must live until the transport has been aborted.
class ReductionFactory {
 public:
  ReductionFactory(Group& group, CallAgreement& agreement, Fusing& fusing);

  /// It also sets Request::fused.
  /// @param whole  whether the task's bucket is the only one of its exchange
  /// @throws InvalidArgument on all ranks alike, if the votes or the rule allow no reduction
  /// @throws PeerError
  std::unique_ptr<collective::Reduction> make(const collective::Tools& tools, const Task& task,
                                              bool whole);

 private:
  Votes count_votes_of(Request& request, const std::vector<int>& ignored);
  Votes count_declared_votes(const std::vector<int>& ignored);
  SubgroupWeights declared_subgroup_weights() const;
  void warn_of_weights(Warning warning, const char* ending);
  void prepare_budget(const Task& task, const Plan& plan, bool whole);
  std::unique_ptr<collective::Reduction> make_for_voters(const collective::Tools& tools,
                                                         const Request& request, const Plan& plan,
                                                         Votes votes);
  void warn_if_unprotected(const collective::Call& call, const Plan& plan);

  Group& group_;
  CallAgreement& agreement_;
  Fusing& fusing_;
  std::optional<collective::DeviceVoting> voting_;  // It is set with `planned` on a device.
  // The budgets of exchanges that bring none, by their rule and the size of their first bucket.
  std::map<std::pair<std::string, std::int64_t>, std::shared_ptr<StepBudget>> budgets_;
  std::set<std::shared_ptr<StepBudget>> captured_budgets_;  // Replays still use their memory.
  bool has_warned_ = false;
  std::set<std::string> warnings_of_weights_;
};

}  // namespace byzccl
