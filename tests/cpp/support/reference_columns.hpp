// SPDX-License-Identifier: MIT
// Sorted columns and their windows in the reference (docs/rules.md, section 2).

#pragma once

#include <cstddef>
#include <functional>
#include <vector>

#include "support/reference.hpp"

namespace byzccl::test {

/// The values of one column.
using Column = std::vector<double>;

/// The middle value, or the mean of the two middle ones.
double middle(const Column& sorted);

/// The `keep` values nearest to `centre`. Values are dropped from the ends; in a tie, the upper end
/// is dropped. Two distances tie if they differ by at most room * (|centre| + the upper distance).
/// Unless the values are `exact`, a tie sets the margin to 0.
Column nearest(Column sorted, double centre, std::size_t keep, double& margin, double room = 0,
               bool exact = true);

/// The sign that more than half of the values have, or 0. The margin is the distance of the
/// deciding values from 0, relative to the largest finite value.
Column majority(const Column& sorted, double& margin);

/// The part of a sorted column that is averaged, and the margin of that choice.
using Window = std::function<Column(const Column& sorted, double& margin)>;

/// Sorts each column of `rows`, with non-finite values last, and averages what `window` keeps. The
/// result is NaN where more than f values are not finite.
void columns(Answer& answer, const Matrix& x, const std::vector<int>& rows, int f,
             const Window& window);

}  // namespace byzccl::test
