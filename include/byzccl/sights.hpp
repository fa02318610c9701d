// SPDX-License-Identifier: MIT
// Reduces the reports of a step to one observation of each rank, and lists the ranks that a watch
// must look at. In a healthy step there are none.

#pragma once

#include <byzccl/report.hpp>
#include <cstddef>
#include <limits>
#include <optional>
#include <span>
#include <utility>
#include <vector>

namespace byzccl::watch {

/// One report for each reduction of a step. The functions below throw InvalidArgument unless there
/// is at least one, and all have the same n.
using Reports = std::span<const Report* const>;

inline constexpr double kNotMeasured = std::numeric_limits<double>::quiet_NaN();

/// The observation of one rank in a reduction or a step.
struct Sight {
  double ratio = kNotMeasured;  ///< its reach as a multiple of the typical one
  double reach = kNotMeasured;
  double score = kNotMeasured;
  bool excluded = false;
  bool finite = true;
  bool failed = false;   ///< The reduction has failed closed.
  bool flagged = false;  ///< The rule has treated it as an outlier.
  bool is_seen = true;   ///< It is false after a failure that sets no rank apart.
};

struct StepSights {
  std::vector<Sight> ranks;
  bool is_measured = false;  ///< whether any rank has a ratio
  std::vector<int> absent;   ///< the ranks that do not participate
  std::vector<int> zeros;    ///< the others whose gradient is zero in all reductions
  /// The ranks that are absent, zero, flagged, not finite, beyond the threshold, or without a ratio
  /// in a measured step. After a failure it has all ranks.
  std::vector<int> unusual;
};

/// A small or rarely used bucket has outliers among healthy ranks too, so a rank's ratio is that of
/// the whole gradient. The rest of its Sight is from its worst_reduction().
StepSights see_step(Reports reports, double threshold);

/// Returns the index of the first report in which the rank is farthest out.
std::size_t worst_reduction(Reports reports, int rank);

/// Returns the pairs i < j whose distance is 0 in all reports that have the distances of the ranks,
/// or nullopt if none has them.
std::optional<std::vector<std::pair<int, int>>> equal_pairs(Reports reports);

/// Returns the seconds [n] that this rank has waited for each voter.
std::vector<double> total_waits(Reports reports);

}  // namespace byzccl::watch
