// SPDX-License-Identifier: MIT
#include "benchmarks/common/cases.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/all.hpp>
#include <cmath>

namespace byzccl::bench {
namespace {

// smea solves an eigenproblem for each set of n - f vectors.
constexpr double kMostSets = 1000;
// The limit on sets * (n - f)^3, which is how smea's cost grows.
constexpr double kMostCubes = 1e9;

double sets_of(int n, int f) {
  double sets = 1;
  for (int k = 1; k <= f; ++k) sets = sets * (n - f + k) / k;
  return sets;
}

int byzantine(int n) { return std::max(0, (n - 3) / 4); }

int byzantine(const RuleInfo& row, int n) {
  int f = static_cast<int>(std::min<std::int64_t>(byzantine(n), row.bound.most_f));
  const auto is_too_much = [&] {
    const double sets = sets_of(n, f);
    return sets > kMostSets || sets * std::pow(n - f, 3) > kMostCubes;
  };
  while (row.kind == kind_of<rules::Smea> && is_too_much()) --f;
  return f;
}

std::string tau_of(std::int64_t d) {
  return std::to_string(std::llround(std::sqrt(static_cast<double>(d))));
}

// Returns the rule's text with f, if the rule has one, and with its required parameters.
std::string text_of(const RuleInfo& row, int n, std::int64_t d) {
  std::string text(row.name);
  char before = '(';
  for (const auto& parameter : row.parameters) {
    std::string value;
    if (parameter.name == "f") {
      value = std::to_string(byzantine(row, n));
    } else if (!parameter.required()) {
      continue;
    } else if (parameter.name == "tau") {
      value = tau_of(d);
    } else {
      BYZCCL_CHECK(false, "no value to measure ", row.name, " with: ", parameter.name);
    }
    text += before + std::string(parameter.name) + "=" + value;
    before = ',';
  }
  return before == ',' ? text + ")" : text;
}

std::vector<std::string> all_texts(int n, std::int64_t d) {
  std::vector<std::string> texts;
  for (const RuleInfo& row : rule_table()) texts.push_back(text_of(row, n, d));
  const std::string f = std::to_string(byzantine(n));
  texts.push_back("nnm(f=" + f + ")+mean");
  texts.push_back("clip(tau=" + tau_of(d) + ")+mean");
  texts.push_back("arc(f=" + f + ")+mean");
  texts.push_back("bucketing(s=2)+mean");
  texts.push_back("nnm+trimmed_mean(f=" + f + ")");
  return texts;
}

}  // namespace

std::string Shape::to_name() const { return concat(to_text(dtype), "/n:", n, "/d:", d); }

std::string Case::rule_name() const {
  std::string name = rule;
  for (auto open = name.find('('); open != std::string::npos; open = name.find('(')) {
    name.erase(open, name.find(')') + 1 - open);
  }
  return name;
}

std::vector<std::string> rule_texts(const Shape& shape, bool (*wanted)(const Plan&)) {
  // All rules accept 8 vectors. One that does not accept shape.n fails only its own benchmark.
  const std::vector<std::string> of_eight = all_texts(8, shape.d);
  const std::vector<std::string> all = all_texts(shape.n, shape.d);
  std::vector<std::string> texts;
  for (std::size_t k = 0; k < all.size(); ++k) {
    if (wanted(plan(Rule::parse(of_eight[k]), 8))) texts.push_back(all[k]);
  }
  return texts;
}

}  // namespace byzccl::bench
