// SPDX-License-Identifier: MIT
// The table of rules, built from their headers, and the table of pre-aggregations.

#include "csrc/rule/table.hpp"

#include <array>
#include <byzccl/error.hpp>
#include <byzccl/rules/all.hpp>
#include <cmath>
#include <cstddef>
#include <string>
#include <vector>

#include "csrc/base/terms.hpp"
#include "csrc/rule/registry.hpp"

namespace byzccl {
namespace {

template <class R>
constexpr RuleInfo row_for() {
  RuleInfo row = R::kInfo;
  row.kind = kind_of<R>;
  return row;
}

template <class... R>
constexpr std::array<RuleInfo, sizeof...(R)> rows_of(rules::List<R...>) {
  return {row_for<R>()...};
}

constexpr std::array kRules = rows_of(rules::AllRules());

using StepParameter = ParameterInfo<PreAggregation>;

constexpr StepParameter kS{.name = "s",
                           .meaning = "vectors of a bucket, 1 to n",
                           .bound = "1 <= s <= n",
                           .integer = &PreAggregation::s,
                           .least = 1};
constexpr StepParameter kSeed{.name = "seed",
                              .meaning = "of the drawing, at least 0 and the same on every rank",
                              .bound = "seed >= 0",
                              .integer = &PreAggregation::seed,
                              .fallback = "0"};
constexpr StepParameter kTau{
    .name = "tau",
    .meaning = "the largest norm that stays, above 0, in the unit of the vectors",
    .bound = "tau > 0",
    .real = &PreAggregation::tau,
    .above = true};
constexpr StepParameter kF{.name = "f",
                           .meaning = "Byzantine vectors tolerated",
                           .bound = "f >= 0",
                           .integer = &PreAggregation::f,
                           .fallback = "the rule's f"};

constexpr std::array kBucketingParameters{kS, kSeed};
constexpr std::array kClipParameters{kTau};
constexpr std::array kOnlyF{kF};

constexpr std::array<PreAggregationInfo, 4> kPreAggregations{{
    {.kind = PreAggregationKind::kBucketing,
     .name = "bucketing",
     .bound = rules::kNonEmpty,
     .advice = "means of s vectors drawn at random; for ranks whose data differ",
     .summary = "The vectors become means of s of them, drawn at random: ceil(n / s) are left.",
     .details =
         "Each call draws new groups. A mean is NaN where a member is. Karimireddy, He, Jaggi, "
         "\"Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing\", ICLR 2022.",
     .parameters = kBucketingParameters,
     .place = &PreAggregations::bucketing},
    {.kind = PreAggregationKind::kClip,
     .name = "clip",
     .bound = rules::kNonEmpty,
     .advice = "scales vectors down to norm tau",
     .summary = "Vectors of a norm above tau are scaled down to it.",
     .details = "A vector of infinite norm becomes absent: it has no say.",
     .parameters = kClipParameters,
     .place = &PreAggregations::scaling},
    {.kind = PreAggregationKind::kArc,
     .name = "arc",
     .bound = rules::kHonestMajority,
     .advice = "scales the longest vectors down to the norm of one that is not; clip without a tau",
     .summary = "The longest vectors are scaled down to the norm of the longest of the others.",
     .details = "floor(2 f (n - f) / n) vectors are scaled; one of infinite norm becomes absent. "
                "Allouah, Guerraoui, Gupta, Jellouli, Rizk, Stephan, \"Adaptive Gradient Clipping "
                "for Robust Federated Learning\", ICLR 2025.",
     .parameters = kOnlyF,
     .place = &PreAggregations::scaling},
    {.kind = PreAggregationKind::kNnm,
     .name = "nnm",
     .bound = rules::kHonestMajority,
     .advice = "each vector becomes the mean of its n - f nearest; for ranks whose data differ",
     .summary = "Each vector becomes the mean of itself and the n - f - 1 nearest to it.",
     .details = "A broken vector becomes absent. Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, "
                "Stephan, \"Fixing by Mixing: A Recipe for Optimal Byzantine ML under "
                "Heterogeneity\", AISTATS 2023.",
     .parameters = kOnlyF,
     .place = &PreAggregations::nnm},
}};

template <class Owner>
void check_least(std::string_view name, const ParameterInfo<Owner>& parameter, const Owner& owner) {
  if (parameter.integer) {
    const std::int64_t value = *(owner.*parameter.integer);
    BYZCCL_CHECK(value >= static_cast<std::int64_t>(parameter.least), name, " needs ",
                 parameter.bound, ", got ", parameter.name, " = ", value);
  } else {
    const double value = *(owner.*parameter.real);
    const bool enough = parameter.above ? value > parameter.least : value >= parameter.least;
    BYZCCL_CHECK(std::isfinite(value) && enough, name, " needs ", parameter.bound, ", got ",
                 parameter.name, " = ", value);
  }
}

/// @param table  the table that contains `row`; it lists every parameter that `owner` can have
template <class Table, class Info, class Owner>
void check_all(const Table& table, const Info& row, const Owner& owner) {
  for (const Info& other : table) {
    for (const ParameterInfo<Owner>& parameter : other.parameters) {
      if (parameter.is_given(owner)) parameter_named(parameter.name, row.name, row.parameters);
    }
  }
  for (const ParameterInfo<Owner>& parameter : row.parameters) {
    if (parameter.is_given(owner)) {
      check_least(row.name, parameter, owner);
    } else {
      BYZCCL_CHECK(!parameter.required(), row.name, " needs ", parameter.name);
    }
  }
}

}  // namespace

std::span<const RuleInfo> rule_table() { return kRules; }
std::span<const PreAggregationInfo> pre_aggregation_table() { return kPreAggregations; }

const RuleInfo& row_of(RuleKind kind) {
  const std::size_t place = static_cast<std::size_t>(kind);
  if (place < kRules.size()) return kRules[place];
  const std::vector<const RuleInfo*> registered = registered_rules();
  BYZCCL_CHECK(place - kRules.size() < registered.size(), "no rule has the kind ", place);
  return *registered[place - kRules.size()];
}

const PreAggregationInfo& row_of(PreAggregationKind kind) {
  const std::size_t place = static_cast<std::size_t>(kind);
  BYZCCL_CHECK(place < kPreAggregations.size(), "no step has the kind ", place);
  return kPreAggregations[place];
}

void check_parameters(const Rule& rule) {
  for (const auto place :
       {&PreAggregations::bucketing, &PreAggregations::scaling, &PreAggregations::nnm}) {
    const std::optional<PreAggregation>& given = rule.before.*place;
    if (!given) continue;
    const PreAggregationInfo& row = row_of(given->kind);
    BYZCCL_CHECK(row.place == place, row.name, " is not in its place of the rule");
    check_all(kPreAggregations, row, *given);
  }
  const RuleInfo& row = row_of(rule.kind);
  check_all(kRules, row, rule);
  BYZCCL_CHECK(!rule.before.bucketing || !row.needs_own, row.name,
               " cannot come behind bucketing: no bucket is the caller's own vector");
}

}  // namespace byzccl
