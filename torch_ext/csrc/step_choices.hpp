// SPDX-License-Identifier: MIT
// The rule of a hook's next steps, and how ranks count in them.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>
#include <mutex>
#include <utility>
#include <vector>

#include "byzccl_torch.hpp"
#include "check_ranks.hpp"
#include "surviving_rule.hpp"

namespace byzccl::torch {

/// Threads may share one.
class StepChoices {
 public:
  /// This and use_rule() throw InvalidArgument for a rule that cannot survive lost ranks, or run on
  /// sketches, if the communicator needs that.
  StepChoices(Rule rule, double weight_cap, bool enforce, const Communicator& communicator)
      : survives_(communicator.survival() != nullptr),
        ranks_(communicator.size()),
        options_(communicator.options()) {
    ballot_.weight_cap = weight_cap;
    ballot_.enforce = enforce;
    ballot_.finds_zeros = true;
    use_rule(std::move(rule));
  }

  void use_rule(Rule rule) {
    if (survives_) check_surviving_rule(rule);
    if (options_.algorithm == Algorithm::kSketched) check_ranks(rule, ranks_, options_);
    const std::lock_guard lock(mutex_);
    rule_ = std::move(rule);
  }
  void use_vote(Vote vote) {
    const std::lock_guard lock(mutex_);
    ballot_.vote = vote;
  }
  void ignore(std::vector<int> ranks) {
    const std::lock_guard lock(mutex_);
    ballot_.ignored = std::move(ranks);
  }

  /// Of the step that begins now.
  std::pair<Rule, Ballot> now() const {
    const std::lock_guard lock(mutex_);
    return {rule_, ballot_};
  }

 private:
  const bool survives_;
  const int ranks_;
  const CommunicatorOptions options_;
  mutable std::mutex mutex_;
  Rule rule_;
  Ballot ballot_;
};

}  // namespace byzccl::torch
