// SPDX-License-Identifier: MIT
// The measured cases: every rule in the rule table, and pre-aggregations followed by a rule.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

namespace byzccl::bench {

inline constexpr DType kEveryDType[] = {DType::kFloat32, DType::kFloat64, DType::kBFloat16,
                                        DType::kFloat16};

/// n vectors of d elements.
struct Shape {
  int n = 0;
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;

  std::size_t vector_bytes() const { return static_cast<std::size_t>(d) * size_of(dtype); }
  std::string to_name() const;  ///< DTYPE/n:N/d:D
  bool operator==(const Shape&) const = default;
};

struct Case : Shape {
  std::string step;
  std::string rule = {};  ///< the rule's text, or empty if the step has no rule

  std::string rule_name() const;  ///< the text without the parameters
  Plan plan() const { return byzccl::plan(Rule::parse(rule), n); }
};

/// Returns one text for each rule in the rule table, then pre-aggregations followed by a rule, if
/// `wanted` accepts the rule's plan. f is the largest that n >= 4 f + 3 allows, reduced for smea
/// until at most 1,000 sets remain. tau is the norm of an honest vector.
std::vector<std::string> rule_texts(const Shape& shape, bool (*wanted)(const Plan&));

inline bool any_rule(const Plan& /*plan*/) { return true; }
inline bool is_coordinate_wise(const Plan& plan) {
  return plan.combiner == Combiner::kColumns && plan.rows == 0;
}

}  // namespace byzccl::bench
