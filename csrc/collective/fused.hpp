// SPDX-License-Identifier: MIT
// An exchange in which the device reduces: no message carries a vector.
//
//   one add        a single call of the device reduces it
//   several adds   a rule with distances measures each as it comes, decides over all of them at the
//                  end, and then combines each; any other rule reduces them one by one

#pragma once

#include <deque>
#include <memory>
#include <string>

#include "csrc/collective/reduction.hpp"
#include "csrc/device/fused.hpp"

namespace byzccl::collective {

/// Only of an all_reduce, in which all vectors count alike.
class FusedReduction final : public Reduction {
 public:
  /// @param whole  there is a single add
  FusedReduction(const Tools& tools, const Call& call, const Plan& plan, FusedReducer& reducer,
                 bool whole);

  /// Before each add(), with the path that all ranks have for it, and each rank's place. Returns
  /// why the device cannot reduce it, the same on all ranks; empty: it can.
  /// @param gather  as Gather, but that the device may still be at work
  /// @throws what `gather` throws
  std::string prepare(const Bucket& bucket, Path path, std::vector<std::uint64_t> places,
                      const Gather& gather);
  void add(const Bucket& bucket) override;
  void finish() override;

  /// The same exchange by messages, for an add that the device cannot reduce. repeat() gives it the
  /// adds so far, which must be measured again; their vectors are as they were.
  std::unique_ptr<Reduction> by_messages() const;
  void repeat(Reduction& by_messages) const;

 private:
  struct Add {
    Bucket bucket;
    FusedVector vector;
    std::shared_ptr<void> kept;  ///< the vectors as the device has measured them
  };

  void measure(Add& add);

  FusedReducer& reducer_;
  const bool whole_;
  FusedVector next_;  // as prepared
  std::deque<Add> adds_;
  std::shared_ptr<void> total_;  // [sums_count()] float64 over all adds, in their order
};

}  // namespace byzccl::collective
