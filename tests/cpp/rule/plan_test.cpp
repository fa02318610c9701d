// SPDX-License-Identifier: MIT
// Tests plans: the messages of bounds, and defaults.

#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/all.hpp>
#include <map>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "support/catch.hpp"
#include "support/errors.hpp"

namespace byzccl::plan_test {
namespace {

Plan plan_of(const std::string& text, int n) { return plan(Rule::parse(text), n); }

std::string error_of(const std::string& text, int n) {
  return test::message_of<InvalidArgument>([&] { plan_of(text, n); });
}

TEST_CASE("a broken bound is named with the numbers") {
  CHECK(error_of("krum(f=2)", 6) == "krum needs n >= 2 f + 3, got n = 6, f = 2");
  CHECK(error_of("bulyan(f=1)", 6) == "bulyan needs n >= 4 f + 3, got n = 6, f = 1");
  CHECK(error_of("median(f=2)", 4) == "median needs n >= 2 f + 1, got n = 4, f = 2");
  CHECK(error_of("mda(f=9223372036854775807)", 256) ==
        "mda needs n >= 2 f + 1 and f <= 31, got n = 256, f = 9223372036854775807");
  CHECK(error_of("multi_krum(f=1,m=7)", 7) ==
        "multi_krum needs 1 <= m <= n - f, got m = 7, n = 7, f = 1");
  CHECK(error_of("krum(f=1,neighbors=6)", 7) ==
        "krum needs 1 <= neighbors <= n - f - 1, got neighbors = 6, n = 7, f = 1");
  CHECK(error_of("smea(f=10)", 32) ==
        "smea needs n >= 2 f + 1 and C(n, f) <= 1000000, got n = 32, f = 10");
  CHECK(error_of("smea(f=11)", 23) ==
        "smea needs n >= 2 f + 1 and C(n, f) <= 1000000, got n = 23, f = 11");
  CHECK(error_of("bucketing(s=2)+krum(f=1)", 8) ==
        "krum needs n >= 2 f + 3, got n = 4 (n = 8 before bucketing), f = 1");
  CHECK(error_of("bucketing(s=3)+nnm+mda(f=1)", 6) ==
        "nnm needs n >= 2 f + 1, got n = 2 (n = 6 before bucketing), f = 1");
  CHECK(error_of("arc(f=4)+mean", 8) == "arc needs n >= 2 f + 1, got n = 8, f = 4");
  CHECK(error_of("bucketing(s=9)+mean", 8) == "bucketing needs 1 <= s <= n, got s = 9, n = 8");
  CHECK(error_of("mean", 0) == "mean needs 1 <= n <= 256, got n = 0");
  CHECK(error_of("mean", 257) ==
        "mean needs 1 <= n <= 256, got n = 257; with ranks_per_voter several ranks vote as one");
  CHECK(error_of("geometric_median(iterations=2147483648)", 3) ==
        "geometric_median needs 1 <= iterations <= 2147483647, got iterations = 2147483648, "
        "n = 3, f = 1");
}

TEST_CASE("work is bounded, not only counts, with the numbers") {
  CHECK(error_of("smea(f=3)", 181) ==
        "smea needs C(n, f) (n - f)^3 <= 1200000000, got C(n, f) = 971970, n = 181, f = 3");
  CHECK(error_of("smea(f=1)", 256) ==
        "smea needs C(n, f) (n - f)^3 <= 1200000000, got C(n, f) = 256, n = 256, f = 1");
  CHECK(error_of("bucketing(s=2)+nnm+smea(f=2)", 256) ==
        "smea needs C(n, f) (n - f)^3 <= 1200000000, got C(n, f) = 8128, n = 128 (n = 256 before "
        "bucketing), f = 2");
  CHECK(plan_of("bucketing(s=4)+smea(f=2)", 256).m == 62);
  CHECK(error_of("mda(f=127)", 256) == "mda needs n >= 2 f + 1 and f <= 31, got n = 256, f = 127");
  CHECK(error_of("bucketing(s=2)+nnm+mda(f=32)", 130) ==
        "mda needs n >= 2 f + 1 and f <= 31, got n = 65 (n = 130 before bucketing), f = 32");
  CHECK(error_of("mda(f=32)", 65) == "mda needs n >= 2 f + 1 and f <= 31, got n = 65, f = 32");
  CHECK(plan_of("mda(f=31)", 63).m == 32);
  CHECK(plan_of("mda(f=31)", 256).m == 225);
  CHECK(error_of("geometric_median(iterations=2147483647)", 1) ==
        "geometric_median needs iterations (n + 32)^2 <= 1073741824, got iterations = 2147483647, "
        "n = 1, f = 0");
  CHECK(error_of("clip(tau=1)+centered_clipping(tau=1,iterations=12946)", 256) ==
        "centered_clipping needs iterations (n + 32)^2 <= 1073741824, got iterations = 12946, "
        "n = 256, f = 127");
  CHECK(plan_of("geometric_median(iterations=12945)", 256).iterations == 12945);
  CHECK(error_of("bucketing(s=2)+geometric_median(iterations=50000)", 256) ==
        "geometric_median needs iterations (n + 32)^2 <= 1073741824, got iterations = 50000, "
        "n = 128 (n = 256 before bucketing), f = 63");
}

TEST_CASE("a rule that was not parsed is checked as one that was") {
  Rule rule;
  rule.kind = kind_of<rules::Krum>;
  CHECK_THROWS_AS(plan(rule, 7), InvalidArgument);
  rule.f = -1;
  CHECK_THROWS_AS(plan(rule, 7), InvalidArgument);
  rule.f = 1;
  CHECK(plan(rule, 7).q == 4);
  rule.m = 1;
  CHECK_THROWS_WITH(plan(rule, 7), "krum has no parameter \"m\"; it has f, neighbors");
}

TEST_CASE("defaults are resolved") {
  CHECK(plan_of("mean", 1).f == 0);
  CHECK(plan_of("median", 1).f == 0);
  CHECK(plan_of("median", 8).f == 3);
  CHECK(plan_of("geometric_median", 9).f == 4);
  CHECK(plan_of("geometric_median", 9).iterations == 32);
  CHECK(plan_of("geometric_median(iterations=5)", 9).iterations == 5);
  CHECK(plan_of("guarded_mean(f=1)", 9).threshold == 9);
  CHECK(plan_of("clipped_mean(f=1)", 9).threshold == 9);
  CHECK(plan_of("krum(f=2)", 9).q == 5);
  CHECK(plan_of("krum(f=2,neighbors=6)", 9).q == 6);
  CHECK(plan_of("krum(f=2)", 9).m == 1);
  CHECK(plan_of("multi_krum(f=2)", 9).m == 5);
  CHECK(plan_of("multi_krum(f=2,m=7)", 9).m == 7);
  CHECK(plan_of("mda(f=2)", 9).m == 7);
  CHECK(plan_of("smea(f=10)", 22).m == 12);
  CHECK(plan_of("multi_bulyan(f=1)", 9).q == 6);
}

/// The required parameters, each set to 1.
template <class Parameters>
std::vector<std::string> required_of(const Parameters& parameters) {
  std::vector<std::string> arguments;
  for (const auto& p : parameters) {
    if (p.required()) arguments.push_back(std::string(p.name) + "=1");
  }
  return arguments;
}

std::string text_of(std::string_view name, const std::vector<std::string>& arguments) {
  std::string text(name);
  for (const std::string& a : arguments) text += (&a == arguments.data() ? "(" : ",") + a;
  return text + (arguments.empty() ? "" : ")");
}

/// Everything in a plan that a parameter may set.
std::vector<double> settings_of(const Plan& p) {
  return {static_cast<double>(p.f),
          static_cast<double>(p.q),
          static_cast<double>(p.m),
          static_cast<double>(p.iterations),
          p.threshold,
          static_cast<double>(p.bucket),
          p.tau,
          static_cast<double>(p.seed),
          static_cast<double>(p.longest),
          static_cast<double>(p.nnm_f)};
}

/// `behind` is appended to the term. For a pre-aggregation, it is the rule that follows.
template <class Parameters>
void check_parameters_of(std::string_view name, const Parameters& parameters,
                         const std::string& behind) {
  constexpr int kN = 11;  // with f = 1
  const std::map<std::string_view, std::string> formulas{
      {"n - f - 2", "8"}, {"floor((n - 1) / 2)", "5"}, {"ceil(n / 2)", "6"}, {"the rule's f", "1"}};
  const std::vector<std::string> required = required_of(parameters);
  const Plan without = plan_of(text_of(name, required) + behind, kN);
  for (const auto& p : parameters) {
    CAPTURE(std::string(name), std::string(p.name));
    if (p.required()) continue;
    const auto formula = formulas.find(p.fallback);
    const std::string value = formula == formulas.end() ? std::string(p.fallback) : formula->second;
    std::vector<std::string> arguments = required;
    arguments.push_back(std::string(p.name) + "=" + value);
    CHECK(settings_of(plan_of(text_of(name, arguments) + behind, kN)) == settings_of(without));
    arguments.back() = std::string(p.name) + "=3.5";
    const std::string fraction = text_of(name, arguments) + behind;
    if (p.real != nullptr) {
      CHECK_NOTHROW(Rule::parse(fraction));
    } else {
      CHECK_THROWS_AS(Rule::parse(fraction), InvalidArgument);
    }
  }
}

TEST_CASE("the tables state the defaults and the types that are used") {
  for (const RuleInfo& row : rule_table()) check_parameters_of(row.name, row.parameters, "");
  for (const PreAggregationInfo& row : pre_aggregation_table()) {
    check_parameters_of(row.name, row.parameters, "+krum(f=1)");
  }
}

TEST_CASE("pre-aggregations have their own counts and defaults") {
  const Plan p = plan_of("bucketing(s=2,seed=5)+arc+nnm(f=1)+median", 9);
  CHECK(p.ranks == 9);
  CHECK(p.n == 5);
  CHECK(p.f == 2);
  CHECK(p.bucket == 2);
  CHECK(p.seed == 5);
  CHECK(p.needs_norms);
  CHECK(p.longest == 2 * 2 * 3 / 5);
  CHECK(p.nnm_f == 1);
  CHECK(p.needs_distances);
  CHECK(p.rows == 5);
  CHECK(p.window.rows == 5);
  const Plan clipped = plan_of("clip(tau=0.5)+mean", 9);
  CHECK(clipped.tau == 0.5);
  CHECK(clipped.needs_norms);
  CHECK_FALSE(clipped.needs_distances);
  CHECK(plan_of("arc+krum(f=1)", 9).longest == 2 * 8 / 9);
  CHECK_FALSE(plan_of("krum(f=1)", 9).has_pre_aggregations());
}

}  // namespace
}  // namespace byzccl::plan_test
