// SPDX-License-Identifier: MIT
// A reduction that runs in device kernels, so that no message carries a vector.
//
// A single bucket is reduced by one device call. With several buckets, a rule that needs norms or
// distances measures each bucket as it is added, decides over all of them at the end, and then
// combines each. Any other rule, and one that decides per bucket, reduces them one by one.

#pragma once

#include <deque>
#include <memory>
#include <string>

#include "csrc/collective/reduction.hpp"
#include "csrc/device/fused.hpp"

namespace byzccl::collective {

/// Supports only an all_reduce or reduce_scatter in which all vectors participate with equal
/// weight.
class FusedReduction final : public Reduction {
 public:
  /// @param whole  whether the exchange has a single bucket
  FusedReduction(const Tools& tools, const Call& call, const Plan& plan, FusedReducer& reducer,
                 bool whole);

  /// Call it before each add(), with the agreed path and each rank's Header::place. Returns why the
  /// device cannot reduce the bucket, or "" if it can. All ranks get the same answer.
  /// @param gather  as Gather, except that the device may still be busy when it is called
  /// @throws what `gather` throws
  std::string prepare(const Bucket& bucket, FusedPath path, std::vector<std::uint64_t> places,
                      const Gather& gather);
  /// Buckets that are reduced in place keep their headers, which say where they are.
  bool expect_buckets(std::size_t /*buckets*/) override {
    return defers_results() && next_.places.empty();
  }
  bool sends_narrow() const override;
  void add(const Bucket& bucket) override;
  void finish() override;

  /// Creates an equivalent message-based Reduction, for a bucket that the device cannot reduce.
  /// repeat() gives it the earlier buckets, which must be measured again unless they are reduced.
  std::unique_ptr<Reduction> by_messages() const;
  void repeat(Reduction& by_messages) const;

 private:
  struct Add {
    Bucket bucket;
    FusedVector vector;
    std::shared_ptr<void> kept;  ///< the vectors as the device measured them
  };

  void measure(Add& add);
  void reduce_whole(FusedVector& vector);

  FusedReducer& reducer_;
  bool whole_;        // One call of the device measures, decides and combines.
  FusedVector next_;  // the bucket that prepare() set up
  std::deque<Add> adds_;
  std::shared_ptr<void> total_;  // [sums_count()] float64, summed over all buckets in order
};

}  // namespace byzccl::collective
