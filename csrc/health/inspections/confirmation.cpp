// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/confirmation.hpp"

#include <algorithm>

namespace byzccl::health {

bool Confirmation::needs_proof(std::int64_t step, const ReplicaOutcome& outcome) const {
  using enum Difference::Kind;
  if (is_perturbed_) return !outcome.unequal.empty();
  Unequal unrepaired = outcome.unequal;
  for (const auto& [donors, wanted] : outcome.repairs) {
    for (const auto& [rank, keys] : wanted) {
      for (const std::string& key : keys) unrepaired.erase(key);
    }
  }
  const bool is_recent = proved_at_ && step >= *proved_at_ && step - *proved_at_ < kProofSteps;
  const auto is_known = [&](const auto& each) { return last_unequal_.contains(each.first); };
  if (is_recent && std::ranges::all_of(unrepaired, is_known)) return false;
  return outcome.is_broad || outcome.has(kTie) || outcome.has(kDiffers);
}

std::optional<Finding> Confirmation::defer(std::int64_t step, const ReplicaOutcome& outcome,
                                           bool can_confirm) {
  if (!can_confirm || !needs_proof(step, outcome)) {
    end_wait();
    return std::nullopt;
  }
  is_waiting_ = true;
  step_ = step;
  nonce_ = outcome.nonce;
  has_tie_ = outcome.has(Difference::Kind::kTie);
  if (is_beyond_rounding(last_unequal_)) return Failed{.step = step, .is_proof = was_damaged_};
  return NotCovered{.blocks = true};
}

bool Confirmation::prefers(const ReplicaOutcome& later) {
  is_perturbed_ |= !is_beyond_rounding(later.unequal);
  proved_at_ = step_;
  // A program may distribute the result of an update after the optimizer has returned.
  return has_tie_ || !later.has(Difference::Kind::kTie);
}

void Confirmation::end_wait() {
  is_waiting_ = false;
  since_.reset();
}

void Confirmation::note_accepted(const ReplicaOutcome& outcome) {
  last_unequal_ = outcome.unequal;
  was_damaged_ = outcome.has(Difference::Kind::kDamaged);
}

void Confirmation::after_load() {
  end_wait();
  proved_at_.reset();
}

bool Confirmation::is_overdue(std::int64_t step) {
  if (!is_waiting_) return false;
  if (!since_) since_ = step;
  return step - *since_ >= kMostWaitingSteps;
}

}  // namespace byzccl::health
