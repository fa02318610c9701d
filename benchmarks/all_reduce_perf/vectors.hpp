// SPDX-License-Identifier: MIT
// The ranks' vectors, and the result that they must give.
//
// Each vector repeats its first kPeriod columns, so the host never holds a whole one. Honest ranks
// have integers, whose distances are exact in any order of summation.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/report.hpp>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

using Vector = std::vector<std::byte>;

/// It is prime, so a tile or a chunk that lands in the place of another one changes the result.
inline constexpr std::int64_t kPeriod = 4093;

/// Returns the first min(d, kPeriod) columns of a rank's vector [d]. Honest ranks hold integers in
/// [-8, 8] around a common vector. The last `byzantine` ranks hold what the attack derives from
/// those columns.
Vector make_period(const Options& options, DType dtype, std::int64_t d, int rank);

/// What a reduction of the vectors [ranks, d] must give.
///
/// A result must equal the CPU's aggregate exactly, with two exceptions. `sketched` estimates its
/// distances and lets NCCL sum, so its result must be the sum with the report's weights, up to
/// rounding; all elements are wrong if that decision clearly differs from the CPU's. And distances
/// to an attacker or between clipped vectors are rounded. If that has changed a rule's weights
/// slightly, the result may differ as slightly.
class Expected {
 public:
  Expected(const Options& options, DType dtype, std::int64_t d, const Report& report);

  /// Counts the wrong elements of `got`, which holds the columns of a result from `first` on.
  long long count_wrong(std::span<const std::byte> got, std::int64_t first) const;

 private:
  template <class T>
  long long count_in_period(std::span<const std::byte> got, std::size_t first) const;

  DType dtype_;
  Vector bits_;                  // one period of the CPU's result; empty for `sketched`
  std::vector<double> values_;   // one period of the result
  std::vector<double> allowed_;  // the largest error of each value; empty: none
};

}  // namespace byzccl::bench
