// SPDX-License-Identifier: MIT
// Fills the part of a report that a decision knows: the same for local aggregates and collectives.

#pragma once

#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>

#include "csrc/pipeline/votes.hpp"

namespace byzccl {

/// Fills rule, n, participating, failed, failure, typical_reach, weights, previous_weight, scores,
/// reach, distances, broken, flagged and nan_columns; reads d and leaves the rest as it is. All
/// pointers lead to host memory.
///
/// The net share of a vector is w over the number of ones of its row where the divisor is above 0,
/// else w; with several rows of W it is the mean over the rows. A decision that failed closed gives
/// every vector share 0.
///
/// A voter's numbers stand at its place among all vectors; the others have NaN there, and share 0.
/// Buckets have no such place: they come one after the other.
///
/// @param distances  D [n, n]; not read unless the plan needs distances; may be null
/// @param decision   only its outcome is read if the plan has no selector (plan.rows = 0)
void describe(const Rule& rule, const Plan& plan, const Votes& votes, const double* distances,
              const rules::Decision& decision, Report& report);

/// Fills norms and zeros from the voters' squared norms [voters].
void describe_norms(const Votes& votes, const double* squares, Report& report);

}  // namespace byzccl
