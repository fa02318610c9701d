// SPDX-License-Identifier: MIT
#include "csrc/pipeline/votes.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>
#include <numeric>
#include <string>

namespace byzccl {
namespace {

void check_weight(const Vote& vote) {
  BYZCCL_CHECK(!vote.weight || (std::isfinite(*vote.weight) && *vote.weight >= 0),
               "a weight must be finite and not negative, got ", *vote.weight);
}

void check_cap(double weight_cap) {
  BYZCCL_CHECK(std::isfinite(weight_cap) && weight_cap >= 1,
               "weight_cap must be finite and at least 1, got ", weight_cap);
}

void check_takes_weights(const Plan& plan, const Rule& rule) {
  BYZCCL_CHECK(takes_weights(plan), to_text(rule), " takes no weights: ",
               plan.scales_outliers && plan.nnm_f >= 0
                   ? "behind nnm the rows that it scales down are not the vectors"
                   : "column rules, centered_clipping and bucketing do not");
}

Rule less_tolerant(const Rule& rule, const Votes& votes, std::int64_t ignored) {
  Rule rest = rule;
  const auto lower = [&](std::optional<std::int64_t>& f) {
    if (!f) return;
    BYZCCL_CHECK(*f >= ignored, to_text(rule), " tolerates f = ", *f, ", but ", ignored,
                 " ranks are ignored");
    *f -= ignored;
    if (votes.lowers_f) *f = std::min<std::int64_t>(*f, (std::ssize(votes.voters) - 1) / 2);
  };
  lower(rest.f);
  if (rest.before.scaling) lower(rest.before.scaling->f);
  if (rest.before.nnm) lower(rest.before.nnm->f);
  return rest;
}

}  // namespace

bool Votes::differ() const {
  return std::any_of(weights.begin(), weights.end(),
                     [this](double weight) { return weight != weights.front(); });
}

int Votes::place_of(int vector) const {
  const auto found = std::lower_bound(voters.begin(), voters.end(), vector);
  return found != voters.end() && *found == vector ? static_cast<int>(found - voters.begin()) : -1;
}

std::vector<const void*> Votes::pick(std::span<const void* const> x) const {
  std::vector<const void*> rows;
  rows.reserve(x.size());
  for (const int voter : voters) rows.push_back(x[static_cast<std::size_t>(voter)]);
  rows.insert(rows.end(), x.begin() + ranks, x.end());
  return rows;
}

Votes plain_votes(int ranks) {
  Votes votes{.ranks = ranks, .voters = std::vector<int>(static_cast<std::size_t>(ranks))};
  std::ranges::iota(votes.voters, 0);
  return votes;
}

Votes count_votes(std::span<const Vote> votes, double weight_cap) {
  check_cap(weight_cap);
  Votes counted{.ranks = static_cast<int>(votes.size())};
  for (std::size_t i = 0; i < votes.size(); ++i) {
    const Vote& vote = votes[i];
    check_weight(vote);
    if (!vote.counts()) continue;
    counted.voters.push_back(static_cast<int>(i));
    if (vote.weight) counted.weights.push_back(*vote.weight);
  }
  std::vector<double>& weights = counted.weights;
  BYZCCL_CHECK(weights.empty() || weights.size() == counted.voters.size(),
               "either all vectors that participate have a weight, or none; got ", weights.size(),
               " weights for ", counted.voters.size(), " vectors");
  if (weights.empty()) return counted;
  std::vector<double> sorted = weights;
  std::sort(sorted.begin(), sorted.end());
  counted.median = sorted[(sorted.size() - 1) / 2];
  // A weight is never 0, because a voter that is selected alone must get the full weight.
  constexpr double kLeast = std::numeric_limits<double>::min();
  for (double& weight : weights) weight = std::clamp(weight / counted.median, kLeast, weight_cap);
  return counted;
}

bool is_zero(const void* x, std::int64_t d, DType dtype) {
  const std::size_t size = size_of(dtype);
  const auto* element = static_cast<const unsigned char*>(x);
  for (std::int64_t column = 0; column < d; ++column, element += size) {
    std::uint64_t bits = 0;
    std::memcpy(&bits, element, size);
    if (bits << (65 - 8 * size) != 0) return false;  // The shift drops the sign.
  }
  return true;
}

void check_ballot(const Ballot& ballot, const Rule& rule, int ranks) {
  check_weight(ballot.vote);
  check_cap(ballot.weight_cap);
  const double ceiling = ballot.ceiling.value_or(kLowestCeiling);
  BYZCCL_CHECK(ceiling >= kLowestCeiling && ceiling <= kHighestCeiling, "ceiling must be from ",
               kLowestCeiling, " to ", kHighestCeiling, ", got ", ceiling);
  for (const int rank : ballot.ignored) {
    BYZCCL_CHECK(rank >= 0 && rank < ranks, "ignored ranks must be in [0, ", ranks, "), got ",
                 rank);
  }
  if (ballot.vote.weight) check_takes_weights(plan(rule, ranks), rule);
}

Plan plan(const Rule& rule, const Votes& votes, int ignored, Planner planner) {
  try {
    Plan plan = planner(less_tolerant(rule, votes, ignored), static_cast<int>(votes.voters.size()));
    if (!votes.weights.empty()) check_takes_weights(plan, rule);
    plan.keeps_finite_row = votes.lowers_f && plan.n == 2 && plan.separable && plan.has_norm_line();
    return plan;
  } catch (const InvalidArgument& error) {
    constexpr std::size_t kLongList = 400;
    std::string absent;
    for (int i = 0; i < votes.ranks && absent.size() < kLongList; ++i) {
      if (std::binary_search(votes.voters.begin(), votes.voters.end(), i)) continue;
      absent += concat(absent.empty() ? "; not participating: " : ", ", i);
    }
    throw InvalidArgument(error.what() + absent);
  }
}

}  // namespace byzccl
