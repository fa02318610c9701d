// SPDX-License-Identifier: MIT
// Connects the decisions of one reduction to a StepBudget.

#pragma once

#include <byzccl/rules/budget.hpp>
#include <byzccl/step_budget.hpp>
#include <memory>
#include <optional>

#include "csrc/device/device.hpp"
#include "csrc/pipeline/votes.hpp"

namespace byzccl {

/// Returns a call without a budget, in which only the voters and their weights are set.
rules::BudgetCall list_voters(const Votes& votes);

class BudgetUse {
 public:
  /// Create it on the caller's thread, because it takes over a preceding StepBudget::begin_step().
  /// @param budget  may be null
  /// @param widens, ceiling  as in Ballot
  explicit BudgetUse(std::shared_ptr<StepBudget> budget = nullptr, bool widens = false,
                     std::optional<double> ceiling = std::nullopt);

  const std::shared_ptr<StepBudget>& budget() const { return budget_; }

  /// Call it before the first decision. @param is_captured  whether a CUDA graph captures it
  void use_device(std::shared_ptr<Device> device, bool is_captured);
  /// The same for decisions in this process. Returns the CPU device that they must use.
  std::shared_ptr<Device> use_host();
  /// A budget's first decision clears its history, which a graph would repeat in every replay.
  bool can_be_captured() const;
  /// The budget's state on the device, or null if it has not decided there yet.
  rules::BudgetState* state() const;
  /// Sets BudgetCall::zeros for the next decision.
  void count_zeros(int zeros) { zeros_ = zeros; }

  /// Returns the call for the next decision, without `norms`, or nothing if no budget applies.
  /// @param record  receives the memory of BudgetCall::record
  std::optional<rules::BudgetCall> next(const Plan& plan, const Votes& votes,
                                        std::shared_ptr<void>& record);

 private:
  std::shared_ptr<StepBudget> budget_;
  std::shared_ptr<Device> device_;
  bool widens_;
  std::optional<double> ceiling_;
  bool begins_step_ = false;
  bool is_captured_ = false;
  int zeros_ = 0;
};

}  // namespace byzccl
