// SPDX-License-Identifier: MIT
#include <array>
#include <byzccl/checked_result.hpp>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstddef>
#include <iomanip>

#include "csrc/base/rank_lists.hpp"

namespace byzccl {

std::string_view to_text(ResultFinding finding) {
  constexpr std::array kNames{"not_checked", "correct", "identical",      "not_finite",
                              "wrong",       "harmful", "results_differ", "decisions_differ"};
  return kNames.at(static_cast<std::size_t>(finding));
}

std::string CheckedResult::reason() const {
  using enum ResultFinding;
  if (finding < kNotFinite) return "";
  if (finding == kNotFinite) return "too many of the ranks' vectors are not finite";
  if (finding == kResultsDiffer && !differing_ranks.empty()) {
    return list_ranks(differing_ranks) + " got a different result than the other ranks";
  }
  if (finding == kResultsDiffer) return "the ranks got different results";
  if (finding == kDecisionsDiffer) return "the ranks got different copies of the rule's input";
  if (error == 0) return "the sum is off by more than its terms";  // A device has told no figures.
  if (!std::isfinite(error)) return "the sum is huge or not finite, although its terms are finite";
  return concat(std::setprecision(2), "the sum is off by about ", error,
                ", where its terms have a norm of ", terms, " and rounding explains ", limit);
}

}  // namespace byzccl
