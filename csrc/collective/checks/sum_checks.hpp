// SPDX-License-Identifier: MIT
// With `integrity`, `sketched` checks each sum: all ranks must hold the same result, and its sketch
// must be the weighted sum of the sketches of the vectors (rules/sum_test.hpp). Unlike a
// ResultChecker, these checks trust no single rank, and they repair the result or fail the call.

#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "csrc/collective/algorithms/ring_sum.hpp"
#include "csrc/collective/reduction.hpp"

namespace byzccl::collective {

/// The checks of one exchange. With `Integrity::kNone` this class does nothing.
///
/// An all-reduce on the host verifies each sum while the next one is in flight:
///
/// 1. Each rank sends all others a row: a digest of its result and weights, and the summary of its
///    shard of the result.
/// 2. A rank that finds all digests equal, and the sketch right, has verified that sum for all.
/// 3. At the end, the ranks tell each other how many sums they have verified. A row therefore needs
///    no checksum.
///
/// The remaining sums go through the Comparison, which can repair them, and their sketches are
/// checked afterwards. After a PeerError the object must live until the transport has been aborted.
class SumChecks {
 public:
  /// A bucket whose sum has begun.
  struct Sum {
    Bucket bucket;  ///< `previous` is null unless the sum includes it
    std::uint64_t seed;
    CheckTable terms;  ///< the summary of each rank, then that of the previous output
    Selection weights;
  };

  SumChecks(Reduction& reduction, const RingSum& ring);

  /// Appends a sum. The n-th sum must be that of the n-th bucket.
  void add(Sum sum);
  /// Begins to verify the latest sum, which must be complete.
  void post_row();
  /// Ends what post_row() has begun, if anything.
  void await_rows();
  /// The number of leading sums that this rank has verified. Their results no longer change.
  std::size_t verified() const { return verified_; }
  /// Checks all sums, which must be complete.
  /// @throws as Comparison::run(), or a ContradictionError that blames all ranks, since any of them
  ///     may have altered a sum
  void finish();

 private:
  rules::SketchedView own_result(const Sum& sum) const;
  std::vector<double> weights_of(const Sum& sum) const;
  integrity::Digest digest_of(const Sum& sum) const;
  std::size_t verified_by_any_rank();
  void compare_from(std::size_t first);
  std::size_t check_sketches(std::size_t first);
  std::string find_fault(std::size_t index, const std::byte* pieces, std::size_t stride) const;

  Reduction& reduction_;
  const RingSum& ring_;
  Subgroup& group_;
  Device& device_;
  const bool is_on_;
  const bool sends_rows_;
  std::deque<Sum> sums_;
  std::size_t verified_ = 0;
  std::optional<PostedRange> posted_rows_;
  std::size_t row_of_ = 0;  // the sum that `rows_` belong to
  // These buffers are members because messages may still arrive in them after a failure.
  std::vector<std::byte> rows_;
  std::shared_ptr<void> of_results_;  // summaries
};

}  // namespace byzccl::collective
