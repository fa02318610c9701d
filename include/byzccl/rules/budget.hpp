// SPDX-License-Identifier: MIT
// The step's budget (docs/rules.md, section 10). guarded_mean and clipped_mean decide for each
// bucket of a gradient, but alter an outlier only once it deviates too much for the whole step.

#pragma once

#include <byzccl/rules/clipped_mean.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/guarded_mean.hpp>
#include <byzccl/rules/reach.hpp>
#include <byzccl/rules/widening.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::rules {

inline constexpr int kRecentSteps = 5;

/// What the budget keeps from one step to the next.
struct BudgetHistory {
  double recent[kRecentSteps] = {};  ///< the typical reaches of `steps` whole steps, oldest first
  int steps = 0;
  double squared_norm = 0;  ///< BudgetState::squared_norm at the end of the last of those steps
  std::uint8_t exceeded[kMaxVectors] = {};  ///< 1: the vector exceeded the budget of the last step
  OutlierHistory outliers = {};
};

/// It lives in memory of the device that decides, and is equal on all ranks.
struct BudgetState {
  BudgetHistory history;
  double typical;             ///< the sum of M over this step's buckets so far
  double squared_norm;        ///< the sum of the rows' lower median squared norm over those buckets
  double threshold;           ///< that of the latest bucket; 0 if the step has had none
  double spent[kMaxVectors];  ///< the sum of each vector's reaches over the same buckets
  bool widens;                ///< as in the latest bucket; false if the step has had none
  bool has_momentum;          ///< as in the latest bucket
  int f;                      ///< that of the latest bucket
  StepOutlier outliers[kMaxVectors];
  double widening[kMaxVectors];  ///< the largest factor on the budget that a vector was given
};

/// The budget's part in the decision for one bucket. It is passed to a kernel by value. A "voter"
/// is a vector that the rule is given.
struct BudgetCall {
  BudgetState* state = nullptr;
  double* record = nullptr;       ///< receives [budget_record_size(vectors)], for the report
  const double* norms = nullptr;  ///< [voters] squared; null if they are not measured
  int vectors = 0;                ///< the number of all vectors
  int zeros = 0;                  ///< how many voters the hosts know to be exactly zero
  bool begins_step = false;
  bool restarts = false;  ///< `state` is not read, and begins with `history`
  BudgetHistory history = {};
  std::uint8_t vector[kMaxVectors] = {};  ///< [voters] each voter's index among all vectors
  double weight[kMaxVectors] = {};        ///< [voters] as Votes::weights, or 1
  bool widens = false;                    ///< Ballot::widens
  bool has_momentum = false;              ///< as given to StepBudget
  double ceiling = 0;                     ///< the square of Ballot::ceiling, or 0
  double lent_reach = -1;                 ///< as in StepBudget::lend(); negative: none
};

/// A record holds the typical reach of the step, then BudgetState::spent of each vector, its
/// squared norm in the bucket, the factor on its budget as in Report::widening, and 1 or 0 for
/// Report::above_ceiling. Report::ceiling_reach is last. A norm that was not measured is negative.
BYZCCL_HD constexpr std::size_t budget_record_size(int vectors) {
  return 2 + 4 * static_cast<std::size_t>(vectors);
}

/// The lower median of the recent steps, or 0.
BYZCCL_HD inline double recent_reach(const BudgetHistory& history) {
  for (int i = 0; i < history.steps; ++i) {
    const double value = history.recent[i];
    int before = 0;
    for (int j = 0; j < history.steps; ++j)
      before += history.recent[j] < value || (history.recent[j] == value && j < i);
    if (before == (history.steps - 1) / 2) return value;
  }
  return 0;
}

/// That median, or this step's sum so far if that is larger.
BYZCCL_HD inline double typical_step_reach(const BudgetState& state) {
  const double recent = recent_reach(state.history);
  return recent > state.typical ? recent : state.typical;
}

/// The ceiling follows the largest of those steps and this sum, because a few steps without real
/// gradients must not lower it.
BYZCCL_HD inline Ceiling step_ceiling(const BudgetCall& call) {
  const BudgetHistory& history = call.state->history;
  double largest = call.state->typical;
  for (int i = 0; i < history.steps; ++i) {
    if (history.recent[i] > largest) largest = history.recent[i];
  }
  return ceiling_of(history.outliers, largest, call.ceiling);
}

/// Clears what vector i has done in the current step.
BYZCCL_HD inline void clear_vector(BudgetState& state, int i) {
  state.spent[i] = state.widening[i] = 0;
  state.outliers[i] = {};
}

/// Adds a bucket's typical reach to the step. One thread calls it.
BYZCCL_HD inline void add_bucket(const Plan& plan, const BudgetCall& call, double typical_reach) {
  BudgetState& state = *call.state;
  state.typical = exact_add(state.typical, typical_reach);
  state.threshold = plan.threshold;
  state.widens = call.widens;
  state.has_momentum = call.has_momentum;
  state.f = plan.f;
}

/// Writes the entries of the record that belong to vector i, apart from its norm.
BYZCCL_HD inline void record_vector(const BudgetCall& call, int i) {
  const BudgetState& state = *call.state;
  const double widening = state.widening[i];
  call.record[1 + i] = state.spent[i];
  call.record[1 + 2 * call.vectors + i] = call.widens && widening < 1 ? 1 : widening;
  call.record[1 + 3 * call.vectors + i] = state.outliers[i].is_above_ceiling ? 1 : 0;
}

/// Writes the entries of the record that belong to no vector. One thread calls it.
BYZCCL_HD inline void record_step(const BudgetCall& call) {
  call.record[0] = typical_step_reach(*call.state);
  call.record[1 + 4 * call.vectors] = call.widens ? step_ceiling(call).size : 0;
}

/// Moves the current step into the history. A step without any spread tells nothing about scale.
template <class Team>
BYZCCL_HD void end_step(Team team, int vectors, BudgetState& state) {
  BudgetHistory& history = state.history;
  if (state.widens) {
    if (state.has_momentum) {
      team.for_each(vectors, [&](int i) {
        follow_tail(history.outliers, i, state.outliers[i], state.spent[i],
                    history.exceeded[i] != 0);
      });
    }
    remember_outliers(team, vectors, state.f, typical_step_reach(state), state.squared_norm,
                      state.outliers, history.outliers);
  }
  team.for_each(vectors, [&](int i) {
    // The history lags behind a spike, and must not return the budget to a lasting outlier.
    const bool is_strict = history.exceeded[i] && state.typical > 0;
    const double typical = is_strict ? state.typical : typical_step_reach(state);
    const double budget = exact_mul(state.threshold, typical);
    if (state.threshold > 0) history.exceeded[i] = budget > 0 && state.spent[i] > budget;
    clear_vector(state, i);
  });
  team.once([&] {
    if (state.typical > 0 && state.typical < kInfinity) {
      if (history.steps == kRecentSteps) {
        for (int i = 1; i < kRecentSteps; ++i) history.recent[i - 1] = history.recent[i];
        --history.steps;
      }
      history.recent[history.steps++] = state.typical;
      history.squared_norm = state.squared_norm < kInfinity ? state.squared_norm : 0;
    }
    state.typical = state.squared_norm = state.threshold = 0;
    state.widens = false;
  });
}

/// How much a vector may have spent, with this bucket, before it is altered as an outlier.
/// @param is_sparse  whether more than f rows are exactly zero, so that healthy ranks lack data
BYZCCL_HD inline double step_budget(const Plan& plan, const BudgetState& state, bool is_sparse) {
  const double typical = typical_step_reach(state);
  if (state.history.steps > 0 || !is_sparse) return exact_mul(plan.threshold, typical);
  return typical > 0 ? exact_mul(kFarOut, typical) : kInfinity;  // No earlier step gives a scale.
}

/// Returns the factor on the reaches of a sparse bucket, which are norms rather than deviations.
/// With it, a gradient of the median norm uses no more of the budget than a median deviation.
BYZCCL_HD inline double sparse_price(const BudgetState& state) {
  const double typical = typical_step_reach(state);
  const double earlier = state.history.squared_norm;
  const double norm = earlier > state.squared_norm ? earlier : state.squared_norm;
  return typical > 0 && typical < norm && norm < kInfinity ? exact_div(typical, norm) : 1;
}

/// Returns whether a flagged row that the budget does not cover passes all the same, and notes it.
template <class VectorOf>
BYZCCL_HD bool passes_widened(const Plan& plan, const BudgetCall& call, int row,
                              VectorOf vector_of) {
  BudgetState& state = *call.state;
  const OutlierHistory& history = state.history.outliers;
  const int i = vector_of(row);
  const double spent = state.spent[i];
  if (spent == kInfinity) return false;
  if (!call.has_momentum || !is_tail(history, i, spent)) {
    state.outliers[i] = judge_outlier(plan, history, row, vector_of, spent, step_ceiling(call),
                                      state.history.exceeded[i] != 0);
    if (state.outliers[i].passed == 0) return false;
  }
  const double budget = exact_mul(plan.threshold, typical_step_reach(state));
  const double factor = budget > 0 ? exact_div(spent, budget) : 0;
  if (factor > state.widening[i]) state.widening[i] = factor;
  return true;
}

/// Gives the state the history with which the call's bucket begins.
template <class Team>
BYZCCL_HD void begin_bucket(Team team, const BudgetCall& call) {
  BudgetState& state = *call.state;
  if (call.restarts) {
    team.for_each(call.vectors, [&](int i) { clear_vector(state, i); });
    team.once([&] {
      state.history = call.history;
      state.widens = state.has_momentum = false;
      state.f = 0;
      state.typical = state.squared_norm = state.threshold = 0;
    });
  } else if (call.begins_step) {
    end_step(team, call.vectors, state);
  }
  if (call.lent_reach < 0) return;
  team.for_each(call.vectors, [&](int i) { state.history.exceeded[i] = 0; });
  team.once([&] {
    state.history.recent[0] = call.lent_reach;
    state.history.steps = call.lent_reach > 0 ? 1 : 0;
    state.history.squared_norm = 0;
  });
}

/// Charges the reaches of a bucket to the budget, and revises the decision of a separable plan.
/// Call it between select() and weigh(). If plan.ranks is 0, too few vectors participate, and the
/// decision is not read.
/// @param voter   [plan.n] the voter of each row; null if all voters participate
/// @param weight  [plan.n] the weight of each row
template <class Team>
BYZCCL_HD void apply_budget(Team team, const Plan& plan, const BudgetCall& call, const double* D,
                            const Decision& decision, const int* voter, const double* weight) {
  BudgetState& state = *call.state;
  begin_bucket(team, call);
  double* const norms = call.record + 1 + call.vectors;
  team.for_each(call.vectors, [&](int i) { norms[i] = -1; });
  if (plan.ranks > 0 && decision.outcome->failure == Failure::kNone) {
    const auto voter_of = [&](int row) { return voter == nullptr ? row : voter[row]; };
    const auto vector_of = [&](int row) { return call.vector[voter_of(row)]; };
    const auto norm_of = [&](int row) { return finite_sum_or_infinity(call.norms[voter_of(row)]); };
    team.for_each(call.norms != nullptr ? plan.n : 0, [&](int row) {
      const double norm = norms[vector_of(row)] = norm_of(row);
      int before = 0;
      for (int j = 0; j < plan.n; ++j)
        before += norm_of(j) < norm || (norm_of(j) == norm && j < row);
      if (before == (plan.n - 1) / 2) state.squared_norm = exact_add(state.squared_norm, norm);
    });
    team.once([&] { add_bucket(plan, call, decision.outcome->typical_reach); });
    int zeros = 0;
    for (int row = 0; row < plan.n && call.norms != nullptr; ++row) zeros += norm_of(row) == 0;
    const bool is_sparse = zeros > plan.f || call.zeros > plan.f;
    const double budget = step_budget(plan, state, is_sparse);
    const double price = is_sparse ? sparse_price(state) : 1;
    team.for_each(plan.n, [&](int row) {
      const int i = vector_of(row);
      const double reach = decision.reach[row];
      // A mean of fewer samples deviates more, and counts less in the result.
      const double share = weight[row] < 1 ? weight[row] : 1;
      const double cost = reach == kInfinity ? reach : exact_mul(share, exact_mul(price, reach));
      state.spent[i] = exact_add(state.spent[i], cost);
      if (reach == kInfinity) return;
      const bool passes =
          (!state.history.exceeded[i] && state.spent[i] <= budget) ||
          (call.widens && decision.flagged[row] && passes_widened(plan, call, row, vector_of));
      if (!passes) return;
      decision.flagged[row] = decision.broken[row] = 0;
      decision.scores[row] = reach;
    });
    GuardedMean::leave_out_flagged(team, plan.n, decision);
    if (plan.kind == RuleKind::kClippedMean) ClippedMean::clip_flagged(team, plan, D, decision);
  }
  team.for_each(call.vectors, [&](int i) { record_vector(call, i); });
  team.once([&] { record_step(call); });
}

}  // namespace byzccl::rules
