// SPDX-License-Identifier: MIT
// Fills the fields of a report that follow from a decision, for local aggregates and collectives.

#pragma once

#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>

#include "csrc/pipeline/votes.hpp"

namespace byzccl {

/// Fills rule, n, participating, failed, failure, typical_reach, weights, previous_weight, scores,
/// reach, distances, broken, flagged and nan_columns. It reads d and leaves the other fields
/// unchanged. All pointers must point to host memory.
///
/// The net share of a vector is its weight w, divided by the number of ones in its row if the
/// divisor is above 0. If W has several rows, it is the mean over the rows. A decision that failed
/// closed gives every vector share 0.
///
/// A voter's values are stored at its index among all vectors; non-voters get NaN and share 0.
/// After `bucketing`, the values of the buckets are stored consecutively instead.
///
/// @param distances  D [n, n]; not read unless the plan needs distances; may be null
/// @param decision   only its outcome is read if the plan has no selector (plan.rows = 0)
void describe(const Rule& rule, const Plan& plan, const Votes& votes, const double* distances,
              const rules::Decision& decision, Report& report);

/// Fills norms and zeros from the voters' squared norms [voters].
void describe_norms(const Votes& votes, const double* squares, Report& report);

/// Removes the voters whose entry in weights [voters] is 0 from a report of Votes::on_device. If
/// too few remain for the rule, `failure` says so.
void describe_participation(const Rule& rule, const Votes& votes, const double* weights,
                            Report& report);

/// After `nnm`, replaces reach and typical_reach by those of its input, because mixed rows often
/// coincide: any other row would look like an outlier. `flagged` then lists only broken rows,
/// unless the rule flags mixed rows itself. Call it after describe_participation().
void describe_before_mixing(const Plan& plan, Report& report);

/// Fills buckets, step_reach and typical_step_reach from a rules::BudgetCall::record. Call it last.
void describe_budget(const double* record, Report& report);

}  // namespace byzccl
