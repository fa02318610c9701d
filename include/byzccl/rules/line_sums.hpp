// SPDX-License-Identifier: MIT
// Sums each line (row) of a matrix in column order. Each addition depends on the previous one, so a
// single thread interleaves several lines. The terms of adjacent lines are contiguous if a
// symmetric matrix is read transposed, with entry (j, i) for line i.

#pragma once

#include <byzccl/rules/exact.hpp>

namespace byzccl::rules {

/// Calls use(i, s) for each i < lines, where s = term(i, 0) + .. + term(i, terms - 1).
template <class Team, class Term, class Use>
BYZCCL_HD void sum_lines(Team team, int lines, int terms, Term&& term, Use&& use) {
  team.for_each(lines, [=](int i) {
    double sum = 0;
    for (int j = 0; j < terms; ++j) sum = exact_add(sum, term(i, j));
    use(i, sum);
  });
}

/// Sums kTogether lines at a time while at least that many remain, and advances `first`.
template <int kTogether, class Term, class Use>
void sum_lines_together(int& first, int lines, int terms, Term&& term, Use&& use) {
  for (; first + kTogether <= lines; first += kTogether) {
    double sum[kTogether] = {};
    for (int j = 0; j < terms; ++j) {
      for (int k = 0; k < kTogether; ++k) sum[k] = exact_add(sum[k], term(first + k, j));
    }
    for (int k = 0; k < kTogether; ++k) use(first + k, sum[k]);
  }
}

template <class Term, class Use>
void sum_lines(Solo /*team*/, int lines, int terms, Term&& term, Use&& use) {
  int first = 0;
  sum_lines_together<32>(first, lines, terms, term, use);
  sum_lines_together<8>(first, lines, terms, term, use);
  sum_lines_together<1>(first, lines, terms, term, use);
}

}  // namespace byzccl::rules
