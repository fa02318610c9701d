// SPDX-License-Identifier: MIT
// Builds the plan for a rule and n: checks bounds and resolves defaults (docs/rules.md, sections 3
// to 5).

#include <byzccl/error.hpp>
#include <byzccl/limits.hpp>
#include <byzccl/rules/all.hpp>
#include <string>

#include "csrc/rule/registry.hpp"
#include "csrc/rule/table.hpp"

namespace byzccl {
namespace {

/// "n = 4", followed by the original n if bucketing has changed it.
std::string count_of(const Plan& plan) {
  if (plan.bucket == 0) return concat("n = ", plan.n);
  return concat("n = ", plan.n, " (n = ", plan.ranks, " before bucketing)");
}

/// Returns f if it is given, else floor((n - 1) / 2), after checking the bound that the rule or
/// pre-aggregation puts on n.
template <class Info>
int tolerated(const Info& row, std::optional<std::int64_t> given, const Plan& plan) {
  const std::int64_t f = given.value_or((plan.n - 1) / 2);
  const Bound& bound = row.bound;
  // The default of most_f stands for no limit. Checking f first keeps the product from overflowing.
  const std::int64_t most_f = bound.most_f < kMaxVectors ? bound.most_f : rules::kMaxCpuVectors;
  BYZCCL_CHECK(f <= most_f && plan.n >= bound.per_f * f + bound.extra &&
                   (bound.most_sets == 0 ||
                    rules::count_sets(plan.n, f, bound.most_sets) <= bound.most_sets),
               row.name, " needs ", bound.text, ", got ", count_of(plan), ", f = ", f);
  return static_cast<int>(f);
}

/// Plans the pre-aggregations in order. Each is checked against the number of rows that it
/// receives.
void plan_pre_aggregations(const Rule& rule, Plan& plan) {
  const auto& [bucketing, scaling, nnm] = rule.before;
  // f defaults to the rule's f.
  const auto f_of = [&rule, &plan](const PreAggregation& given) {
    return tolerated(row_of(given.kind), given.f ? given.f : rule.f, plan);
  };
  if (bucketing) {
    const std::int64_t s = *bucketing->s;
    BYZCCL_CHECK(s <= plan.ranks, "bucketing needs 1 <= s <= n, got s = ", s, ", n = ", plan.ranks);
    plan.bucket = static_cast<int>(s);
    plan.seed = bucketing->seed.value_or(0);
    plan.n = (plan.ranks + plan.bucket - 1) / plan.bucket;
  }
  if (scaling) {
    plan.needs_norms = true;
    if (scaling->kind == PreAggregationKind::kClip) {
      plan.tau = *scaling->tau;
    } else {
      const int f = f_of(*scaling);
      plan.longest = 2 * f * (plan.n - f) / plan.n;
    }
  }
  if (nnm) plan.nnm_f = f_of(*nnm);
}

/// The rule's parameters and the limit on n must have been checked.
Plan make_plan(const Rule& rule, int n) {
  const RuleInfo& row = row_of(rule.kind);
  Plan plan;
  plan.kind = rule.kind;
  plan.ranks = n;
  plan.n = n;
  plan_pre_aggregations(rule, plan);
  plan.f = row.parameters.empty() ? 0 : tolerated(row, rule.f, plan);
  plan.rows = 1;
  plan.lines = plan.n;
  plan.needs_previous = row.needs_previous;
  plan.needs_own = row.needs_own;
  plan.needs_distances = is_registered(rule.kind);
  rules::with_rule(rule.kind, [&]<class R>(Type<R>) {
    plan.needs_distances = R::kBasis == rules::Basis::kDistances;
    R::complete(rule, plan);
  });
  if (plan.has_pre_aggregations()) {
    plan.needs_distances = plan.needs_distances || plan.nnm_f >= 0;
    if (plan.rows == 0) plan.rows = plan.n;
    plan.separable = false;
  }
  return plan;
}

}  // namespace

namespace rules {

std::string numbers_of(const Plan& plan) { return concat(count_of(plan), ", f = ", plan.f); }

int value_of(const RuleParameter& parameter, const Rule& rule, const Plan& plan, int fallback,
             int most) {
  const std::optional<std::int64_t>& given = rule.*parameter.integer;
  if (!given) return fallback;
  BYZCCL_CHECK(*given <= most, row_of(rule.kind).name, " needs ", parameter.bound, ", got ",
               parameter.name, " = ", *given, ", ", numbers_of(plan));
  return static_cast<int>(*given);
}

}  // namespace rules

Plan plan(const Rule& rule, int n) {
  check_parameters(rule);
  const RuleInfo& row = row_of(rule.kind);
  BYZCCL_CHECK(n >= 1 && n <= kMaxVectors, row.name, " needs 1 <= n <= ", kMaxVectors,
               ", got n = ", n,
               n > kMaxVectors ? "; with ranks_per_voter several ranks vote as one" : "");
  return make_plan(rule, n);
}

int max_cpu_vectors(const Rule& rule) {
  bool takes_many = is_registered(rule.kind);
  rules::with_rule(rule.kind, [&]<class R>(Type<R>) { takes_many = R::kTakesMany; });
  return takes_many && rule.before == PreAggregations() ? rules::kMaxCpuVectors : kMaxVectors;
}

Plan cpu_plan(const Rule& rule, int n) {
  check_parameters(rule);
  const int most = max_cpu_vectors(rule);
  BYZCCL_CHECK(n >= 1 && n <= most, row_of(rule.kind).name,
               rule.before == PreAggregations() ? "" : " after a pre-aggregation",
               " needs 1 <= n <= ", most, ", got n = ", n);
  return make_plan(rule, n);
}

Plan plan(const PreAggregations& before, int n) {
  BYZCCL_CHECK(n >= 1 && n <= kMaxVectors, "pre_aggregate needs 1 <= n <= ", kMaxVectors,
               ", got n = ", n);
  BYZCCL_CHECK(before != PreAggregations(),
               "pre_aggregate needs a pre-aggregation: bucketing, clip, arc or nnm");
  // With a coordinate-wise rule, W has one row for each row present, and the default f is valid.
  return plan(Rule{.kind = kind_of<rules::Median>, .before = before}, n);
}

/// Weights require that W has one row, whose entries say how much each vector counts. They would
/// break the bound of a rule that limits each vector's influence. They also cannot apply after
/// bucketing, whose distances are between unweighted means.
bool takes_weights(const Plan& plan) {
  return plan.combiner == Combiner::kWeightedSum && !plan.needs_previous && plan.bucket == 0 &&
         !(plan.scales_outliers && plan.nnm_f >= 0);
}

}  // namespace byzccl
