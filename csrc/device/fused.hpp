// SPDX-License-Identifier: MIT
// A reduction that is one call of the device on every rank: the kernels of all ranks read and write
// each other's memory, and no message carries a vector.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/options.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/budget.hpp>
#include <byzccl/rules/decision.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/base/job_ranks.hpp"
#include "csrc/device/fused_path.hpp"

namespace byzccl {

namespace kernels {
struct PlanCheck;
}

/// An all-gather: every rank contributes the same number of bytes and receives those of all ranks,
/// in rank order. The result is valid until the next call. A rank's device finishes all its work
/// before the rank contributes. All ranks make the same calls in the same order.
class Gather {
 public:
  template <class Function>
  // NOLINTNEXTLINE(google-explicit-constructor): it stands for a function.
  Gather(Function run, JobRanks job_ranks = {})
      : run_(std::move(run)), job_ranks_(std::move(job_ranks)) {}

  std::span<const std::byte> operator()(std::span<const std::byte> own) const { return run_(own); }
  const JobRanks& job_ranks() const { return job_ranks_; }
  /// The number by which errors and warnings call the rank of a contribution.
  int job_rank_of(std::size_t rank) const { return job_ranks_.of(static_cast<int>(rank)); }

 private:
  std::function<std::span<const std::byte>(std::span<const std::byte> own)> run_;
  JobRanks job_ranks_;
};

/// One rank's vector x [d], which is overwritten with the result unless it has a `part`. All fields
/// but the pointers are the same on all ranks.
struct FusedVector {
  Plan plan;
  Algorithm algorithm = Algorithm::kSharded;
  FusedPath path = FusedPath::kOneShot;  ///< kOneShot falls back to kKernel where it does not apply
  void* x = nullptr;
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
  const void* previous = nullptr;  ///< [d] finite, and the same on all ranks; null: zeros
  bool whole = true;               ///< false: the rule decides over several buckets together
  /// [ranks] Device::place_for_peers() of each rank's vector; empty if any lies elsewhere.
  std::vector<std::uint64_t> places = {};
  /// The most shared memory that the vector may take on each rank, in bytes.
  std::size_t most_shared = std::numeric_limits<std::size_t>::max();
  /// For a reduce-scatter: rank k gets `part` columns from k * part on in `out`, and x is only
  /// read.
  std::int64_t part = 0;
  void* out = nullptr;
  std::int64_t first = 0;  ///< if x is a piece of such a vector, the column at which it begins
  /// The 16-bit type that x has and travels in, although `dtype` is float32. It needs a `part` and
  /// a rule with distances. `sharded` takes it in all_reduce(), and `ring` in measure().
  std::optional<DType> narrow = std::nullopt;
};

/// A rule's decision, on the device: as Selection in csrc/pipeline/decide.hpp.
struct FusedDecision {
  std::shared_ptr<void> memory;
  std::shared_ptr<void> distances;  ///< null: the rule needs none
};

class FusedReducer {
 public:
  virtual ~FusedReducer() = default;

  /// Replaces the timeout of one wait for peers.
  virtual void set_limit(std::chrono::milliseconds limit) = 0;

  /// Reduces a known pattern among all ranks, and compares the bits with those of the unfused
  /// kernels. Returns why the fused kernels cannot be used, or "" if they can; the result is the
  /// same on all ranks. Only the first call tests and calls `gather`. prepare() calls this too.
  /// @throws any exception of `gather`
  virtual std::string self_test(const Gather& gather) = 0;
  /// Like self_test(), but first requires NVLink between all pairs of devices. Without it, no
  /// peer's memory is touched, because such an access can hang a machine with faulty PCIe routing.
  virtual std::string self_test_over_nvlink(const Gather& gather) = 0;

  /// Sets up the memory for a fused reduction of these vectors. Returns why that is impossible, or
  /// "" on success; the result is the same on all ranks. Calls `gather` only if it needs memory
  /// that is not shared yet.
  /// @throws any exception of `gather`
  virtual std::string prepare(const FusedVector& vector, const Gather& gather) = 0;

  /// Enqueues PlannedDevice::check_fused(). @param is_deferred  as in LaunchedPlan
  virtual void check_plan(const kernels::PlanCheck& check, bool is_deferred) = 0;

  // Each method below enqueues its work, on vectors that all ranks have prepared.

  /// Reduces a whole vector with a distance-based rule. `budget` may be null.
  virtual FusedDecision all_reduce(const FusedVector& vector, const rules::BudgetCall* budget) = 0;
  /// Measures one of several buckets for a distance-based rule, and adds its sums to total [pairs]
  /// float64 as Device::add_shards() does. Returns the data that combine() needs. x is not
  /// modified, and must stay valid until then.
  virtual std::shared_ptr<void> measure(const FusedVector& vector, double* total) = 0;
  /// Overwrites x with the result, as Device::combine() over all columns would.
  /// @param kept  the return value of measure(); null if the rule uses no distances
  virtual void combine(const FusedVector& vector, std::shared_ptr<void> kept,
                       const rules::Decision& decision) = 0;
};

}  // namespace byzccl
