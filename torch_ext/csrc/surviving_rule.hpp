// SPDX-License-Identifier: MIT
// The rules with which ranks may go on without lost ones.

#pragma once

#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>

namespace byzccl::torch {

/// Two liars can have an honest rank called lost. With a bound on n that ends before they are too
/// many for the rule.
/// @throws InvalidArgument if nothing says how many ranks the rule needs
inline void check_surviving_rule(const Rule& rule) {
  BYZCCL_CHECK(rule.f, "survive=True needs a rule with f, such as trimmed_mean(f=1), and not ",
               to_text(rule), ": the rule's bound on n says how many ranks must be left");
}

}  // namespace byzccl::torch
