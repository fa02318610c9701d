// SPDX-License-Identifier: MIT
// The rule of a hook's next steps, and how ranks count in them.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>
#include <mutex>
#include <utility>
#include <vector>

#include "surviving_rule.hpp"

namespace byzccl::torch {

/// Threads may share one.
class StepChoices {
 public:
  /// @param survives  steps go on without lost ranks; then this and use_rule() throw as
  ///                  check_surviving_rule()
  StepChoices(Rule rule, double weight_cap, bool survives)
      : survives_(survives), rule_(std::move(rule)), ballot_{.weight_cap = weight_cap} {
    if (survives_) check_surviving_rule(rule_);
  }

  void use_rule(Rule rule) {
    if (survives_) check_surviving_rule(rule);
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
  mutable std::mutex mutex_;
  Rule rule_;
  Ballot ballot_;
};

}  // namespace byzccl::torch
