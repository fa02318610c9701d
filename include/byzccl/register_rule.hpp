// SPDX-License-Identifier: MIT
// A rule of the program's own: a function from the distances between the vectors to their weights.

#pragma once

#include <cstddef>
#include <functional>
#include <span>
#include <string_view>
#include <vector>

namespace byzccl {

/// The squared distances between n vectors. They are symmetric, with zeros on the diagonal.
struct DistanceMatrix {
  int n = 0;
  std::span<const double> values = {};  ///< [n, n], row-major

  std::span<const double> row(int i) const {
    return values.subspan(static_cast<std::size_t>(i) * n, n);
  }
};

/// Returns [distances.n] weights, of which none is negative and one at least is positive. The
/// result of the rule is the weighted mean.
///
/// Broken vectors (docs/rules.md, section 1) are left out before the call, and each lowers n and f
/// by one. The weights must depend only on the arguments. Any thread may call the function, also
/// several at once, and it must not make a collective call.
using RuleFunction = std::function<std::vector<double>(const DistanceMatrix& distances, int f)>;

/// Makes `name(f=1)` the text of a rule, for n >= 2 f + 1, until the process ends. Every rank must
/// register it. A second call with that name replaces the function.
///
/// If the function throws, returns invalid weights or returns different ones on two ranks, the call
/// that uses the rule throws InvalidArgument or MismatchError on all ranks. On a GPU, each call
/// waits for the host, so it cannot be planned, fused or captured.
/// @param name  a letter, followed by at most 63 letters, digits, underscores and hyphens
/// @throws InvalidArgument if the name is invalid or the library's own, or the function is empty
void register_rule(std::string_view name, RuleFunction function);

}  // namespace byzccl
