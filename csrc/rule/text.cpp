// SPDX-License-Identifier: MIT
// Parses and prints the text form of a rule (docs/rules.md, section 7).

#include <algorithm>
#include <byzccl/error.hpp>
#include <string>
#include <vector>

#include "csrc/base/spelling.hpp"
#include "csrc/base/terms.hpp"
#include "csrc/rule/registry.hpp"
#include "csrc/rule/table.hpp"

namespace byzccl {
namespace {

constexpr TextKind kRuleText{.whole = "a rule", .term = "a rule", .value = "a number"};
constexpr TextKind kBeforeText{
    .whole = "pre-aggregations", .term = "a pre-aggregation", .value = "a number"};

/// The rule of that name or alias, in any spelling; null if there is none.
const RuleInfo* rule_named(std::string_view name) {
  for (const RuleInfo& row : rule_table()) {
    if (same_name(name, row.name) || same_name(name, row.alias)) return &row;
  }
  for (const RuleInfo* row : registered_rules()) {
    if (same_name(name, row->name)) return row;
  }
  return nullptr;
}

const PreAggregationInfo* pre_aggregation_named(std::string_view name) {
  for (const PreAggregationInfo& row : pre_aggregation_table()) {
    if (same_name(name, row.name)) return &row;
  }
  return nullptr;
}

/// The number of insertions, deletions, substitutions and adjacent swaps that turn a into b.
std::size_t edit_distance(std::string_view a, std::string_view b) {
  std::vector<std::vector<std::size_t>> cost(a.size() + 1, std::vector<std::size_t>(b.size() + 1));
  for (std::size_t i = 0; i <= a.size(); ++i) {
    for (std::size_t j = 0; j <= b.size(); ++j) {
      if (i == 0 || j == 0) {
        cost[i][j] = i + j;
        continue;
      }
      const std::size_t replaced = cost[i - 1][j - 1] + (a[i - 1] == b[j - 1] ? 0 : 1);
      cost[i][j] = std::min({cost[i - 1][j] + 1, cost[i][j - 1] + 1, replaced});
      if (i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1]) {
        cost[i][j] = std::min(cost[i][j], cost[i - 2][j - 2] + 1);
      }
    }
  }
  return cost[a.size()][b.size()];
}

[[noreturn]] void throw_unknown_rule(std::string_view name) {
  // Two edits turn a short name into that of an unrelated rule: geomed into meamed.
  const std::size_t farthest_guess = name.size() < 8 ? 1 : 2;
  // No rule of the library has a longer name, so longer input is not compared at all.
  constexpr std::size_t kLongestName = 32;
  std::string_view guess;
  std::size_t best = farthest_guess + 1;
  const auto consider = [&](const RuleInfo& row) {
    const std::size_t distance = name.size() > kLongestName ? best : edit_distance(name, row.name);
    if (distance < best && distance < row.name.size() - 1) {
      best = distance;
      guess = row.name;
    }
  };
  std::ranges::for_each(rule_table(), consider);
  for (const RuleInfo* row : registered_rules()) consider(*row);
  throw_invalid_argument(
      guess.empty() ? concat("unknown rule \"", name, "\"; known: ", names_of(rule_table()))
                    : concat("unknown rule \"", name, "\"; did you mean ", guess, "?"));
}

template <class Info, class Owner>
void read_arguments(const Info& row, const Term& term, Owner& owner) {
  for (const Argument& argument : term.arguments) {
    const auto& parameter =
        parameter_named(spelled_as_in(row.parameters, argument.name), row.name, row.parameters);
    if (parameter.integer) {
      owner.*parameter.integer = read_number<std::int64_t>(row.name, argument);
    } else {
      owner.*parameter.real = read_number<double>(row.name, argument);
    }
  }
}

/// @param no_rule  the reason why the term must not be a rule
void read_pre_aggregation(const Term& term, std::string_view text, std::string_view no_rule,
                          PreAggregations& before) {
  const RuleInfo* rule = rule_named(term.name);
  BYZCCL_CHECK(!rule, rule->name, " is a rule, and ", no_rule, ": \"", text, "\"");
  const PreAggregationInfo* row = pre_aggregation_named(term.name);
  BYZCCL_CHECK(row, "unknown pre-aggregation \"", term.name,
               "\"; known: ", names_of(pre_aggregation_table()));
  for (const PreAggregationInfo& other : pre_aggregation_table()) {
    BYZCCL_CHECK(other.kind < row->kind || !(before.*other.place),
                 "pre-aggregations come in the order bucketing, clip or arc, nnm, each at most ",
                 "once: \"", text, "\"");
  }
  PreAggregation& given = (before.*row->place).emplace();
  given.kind = row->kind;
  read_arguments(*row, term, given);
}

template <class Info, class Owner>
std::string write_term(const Info& row, const Owner& owner) {
  TermWriter term(row.name);
  for (const ParameterInfo<Owner>& parameter : row.parameters) {
    if (!parameter.is_given(owner)) continue;
    term.add(parameter.name, parameter.integer ? value_text(*(owner.*parameter.integer))
                                               : value_text(*(owner.*parameter.real)));
  }
  return term.text();
}

}  // namespace

Rule Rule::parse(std::string_view text) {
  const std::vector<Term> terms = read_terms(text, kRuleText);
  Rule rule;
  for (std::size_t i = 0; i + 1 < terms.size(); ++i) {
    read_pre_aggregation(terms[i], text, "a rule comes last", rule.before);
  }
  const Term& term = terms.back();
  const PreAggregationInfo* last = pre_aggregation_named(term.name);
  BYZCCL_CHECK(!last, last->name, " is a pre-aggregation, and a rule must follow: \"", text, "\"");
  const RuleInfo* row = rule_named(term.name);
  if (!row) throw_unknown_rule(term.name);
  rule.kind = row->kind;
  read_arguments(*row, term, rule);
  check_parameters(rule);
  return rule;
}

PreAggregations PreAggregations::parse(std::string_view text) {
  Rule read;  // mean
  for (const Term& term : read_terms(text, kBeforeText)) {
    read_pre_aggregation(term, text, "pre_aggregate takes none", read.before);
  }
  check_parameters(read);
  return read.before;
}

std::string to_text(const PreAggregations& before) {
  std::string text;
  for (const PreAggregationInfo& row : pre_aggregation_table()) {
    const std::optional<PreAggregation>& given = before.*row.place;
    if (!given || given->kind != row.kind) continue;
    text += concat(text.empty() ? "" : "+", write_term(row, *given));
  }
  return text;
}

std::string to_text(const Rule& rule) {
  const std::string before = to_text(rule.before);
  return concat(before, before.empty() ? "" : "+", write_term(row_of(rule.kind), rule));
}

}  // namespace byzccl
