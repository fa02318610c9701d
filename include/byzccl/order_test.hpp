// SPDX-License-Identifier: MIT
// Finds ranks whose gradients differ from the others' by little, but in the same way in most steps.

#pragma once

#include <byzccl/report.hpp>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

namespace byzccl {

/// In each step the ranks are put in order by several statistics of the reports. If their batches
/// are drawn alike and independently, every order is equally likely, whatever the gradients look
/// like. A cumulative sum (Page, Biometrika 1954) for each rank and statistic adds up the
/// log-likelihood ratio of "usually near the top" against that. A sum then exceeds h within N steps
/// with a probability of at most N exp(-h), and h is set so that the probability of any false
/// finding in 100,000 steps is at most 1 %.
///
/// A rank whose data always differ is found too, so a finding must only lead to a warning.
class OrderTest {
 public:
  enum class Statistic : std::uint8_t {
    kLargeNorm,   ///< the median over the buckets of its norm, relative to the other ranks'
    kSmallNorm,   ///< the same, negated
    kDirection,   ///< the negated scalar product with the sum of the other gradients
    kReach,       ///< the sum of its reaches
    kLargeShare,  ///< its norm in one bucket, relative to its other buckets
    kSmallShare,  ///< the same, negated
    kOutlier,     ///< whether it is an outlier in one bucket
  };

  struct Finding {
    int rank = 0;
    Statistic statistic = Statistic::kLargeNorm;
    int bucket = -1;  ///< counted over all reports of a step; -1: the whole gradient
  };

  /// @param threshold  a rank is an outlier if its reach exceeds this many times the typical reach
  OrderTest(int ranks, double threshold);

  /// Takes the reports of one step's reductions. A step that failed or measured no reaches is
  /// skipped, and so are buckets in which a rank has no data.
  void observe(std::span<const Report* const> reports);
  /// One finding for each rank whose sum has reached the limit and has not returned to 0 since.
  std::vector<Finding> findings() const;
  /// Clears the evidence against a rank. In the next step, it does not affect the others' places.
  void forget(int rank);

 private:
  using Values = std::vector<double>;  // [ranks]; NaN: the rank is not compared

  void add_order(std::size_t statistic, const Values& places, double sign);
  void add_outliers(std::size_t statistic, const BucketReport& bucket);
  void add_norms(std::span<const BucketReport* const> buckets);
  void update_findings();

  const std::size_t ranks_;
  const double threshold_;
  std::vector<Values> sums_;                       // [statistics]
  std::vector<Values> gains_;                      // [statistics] of the current step
  std::vector<std::optional<std::size_t>> found_;  // [ranks] the statistic of the rank's finding
};

}  // namespace byzccl
