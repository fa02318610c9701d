// SPDX-License-Identifier: MIT
// Variants of a call with its rows rotated, so that other units of the device compute them, or with
// fewer rows, so that it needs less memory.

#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>

#include "torch_ext/csrc/verify/call.hpp"

namespace byzccl::torch::verify {

/// A dimension along which an operator computes independent slices, which are called rows.
struct Axis {
  std::int64_t rows = 0;
  std::map<std::size_t, std::int64_t> operands;  ///< its number in each operand that has it
  std::int64_t in_result = 0;                    ///< its number in the results
  std::size_t results = 1;                       ///< how many of the first results have it

  /// It is odd, so that a row also changes its place within a tile.
  std::int64_t shift() const { return (rows / 2 | 1) % rows; }
  /// The indices of `x` that make one row: 1, or the query heads that share one head of the keys.
  std::int64_t width(const at::Tensor& x, std::int64_t dim) const { return x.size(dim) / rows; }
};

/// Returns nullopt unless there are at least two rows. A matrix product has two axes, of which
/// `is_second` chooses the one that takes more copying.
std::optional<Axis> axis_of(const Call& call, const at::Tensor& result, bool is_second);

/// Returns the operands that rotated() copies.
Tensors operands_along(const Call& call, const Axis& axis);

/// Returns the call with row i in the place of row i + shift(). It owns the operands it updates.
/// Both factors of a matrix product are also negated, if a copy of the one without these rows takes
/// at most `spare_bytes`. That changes no term, but a fault that depends on bits sees new ones.
Call rotated(const Call& call, const Axis& axis, std::int64_t spare_bytes);

/// Returns about `share` of the number of rows. @throws Untestable if that is none
std::int64_t rows_in_part(const Call& call, const std::optional<Axis>& axis, double share);

/// Returns the call on views of these rows.
Call some_rows(const Call& call, const Axis& axis, std::int64_t first, std::int64_t rows);

/// Returns a call on about `share` of the rows, or of the elements of the lists.
/// @throws Untestable if the call cannot be divided so far
Call part_of(const Call& call, const std::optional<Axis>& axis, double share, std::uint64_t seed);

}  // namespace byzccl::torch::verify
