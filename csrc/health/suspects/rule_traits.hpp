// SPDX-License-Identifier: MIT
// The traits of a rule that matter to a watch.

#pragma once

#include <byzccl/rule.hpp>
#include <set>

namespace byzccl::health {

/// Returns how many bad ranks out of n the rule is meant to tolerate.
int tolerated(const Rule& rule, int n);
/// Whether the rule measures distances between ranks. Those between buckets do not count.
/// @throws InvalidArgument if n violates the rule's bound
bool measures_ranks(const Rule& rule, int n);
/// Whether the rule leaves out a broken gradient. A plain mean does not.
bool can_ignore(const Rule& rule);
/// Whether the rule can do without the voter `row` in addition to the `ignored` ones.
bool can_exclude(const Rule& rule, int row, const std::set<int>& ignored, int voters,
                 int subgroups);
/// Whether the rule tolerates any bad rank. A plain mean does not, nor does f = 0.
bool protects(const Rule& rule, int n);
/// Whether the result is the plain mean unless the rule flags a gradient.
bool alters_only_outliers(const Rule& rule);
/// Whether the rule is clipped_mean in the form that is not centered.
bool scales_toward_zero(const Rule& rule);

}  // namespace byzccl::health
