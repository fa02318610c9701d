// SPDX-License-Identifier: MIT
// The measured cases: every rule in the rule table, and pre-aggregations followed by a rule.

#pragma once

#include <byzccl/rule.hpp>
#include <cstdint>
#include <string>
#include <vector>

namespace byzccl::bench {

/// The largest f that the strictest common bound, n >= 4 f + 3, allows for n vectors.
int byzantine(int n);

/// Returns one text for each rule in the rule table, then pre-aggregations followed by a rule. f is
/// byzantine(n), reduced for smea until at most 1,000 sets remain. tau is the norm of an honest
/// vector.
std::vector<std::string> rule_texts(int n, std::int64_t d);

/// Returns the texts of the coordinate-wise rules only.
std::vector<std::string> column_rule_texts(int n);

}  // namespace byzccl::bench
