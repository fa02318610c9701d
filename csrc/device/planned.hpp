// SPDX-License-Identifier: MIT
// The part of a device that planned calls use (CommunicatorOptions::planned). Each call is a check
// that all ranks have launched the same plan, the reduction itself, and an end. The device reports
// its progress through them, so that the host can also watch the replays of CUDA graphs.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/device.hpp"

namespace byzccl {

/// What one rank contributes to a check.
struct LaunchedPlan {
  unsigned number = 0;       ///< 0: the call has no plan
  std::int64_t step = 0;     ///< the host's count of earlier exchanges
  bool begins_step = false;  ///< whether it is the first check of the exchange
  /// The call's first work that involves other ranks is a fused kernel of `sharded`, whose first
  /// barrier then does the check.
  bool is_deferred = false;
  /// If it is set, the check compares this digest in device memory. Its low bits are added to
  /// `number`, which must be kFirstDigest.
  const void* digest = nullptr;
  double weight = 0;  ///< that of this rank's vector; 0 if it does not participate

  /// It is above the number of any plan, and a float32 holds all numbers up to twice as much.
  static constexpr unsigned kFirstDigest = 1U << 23;
};

/// The memory of a check by messages: a row for each rank, which may begin with a summary.
struct CheckTable {
  /// On a device, the check itself takes so many bytes at the end of each row.
  static constexpr std::size_t kCheckBytes = 5 * sizeof(float);

  std::shared_ptr<void> memory;
  std::size_t row_bytes = 0;
  int ranks = 1;
  // PlannedDevice::compare() writes those of the following that are not null.
  std::shared_ptr<void> weights = nullptr;   ///< [ranks] float64, each rank's LaunchedPlan::weight
  std::shared_ptr<void> measures = nullptr;  ///< as Device::measure_summaries()
  /// If `memory` is the sum of the ranks' tables of summaries, this is the table of this rank.
  std::shared_ptr<void> sent = nullptr;

  std::byte* row_of(int rank) const {
    return static_cast<std::byte*>(memory.get()) + row_bytes * rank;
  }
};

/// A previous output as a rule uses it, in device memory.
struct PreviousOnDevice {
  std::shared_ptr<void> copy;    ///< all zeros if any element of the original is not finite
  std::shared_ptr<void> digest;  ///< for LaunchedPlan::digest
};

/// The plans of one rule for 0 to n participating vectors, in device memory.
struct PlansByCount {
  const Plan* plans = nullptr;    ///< [n + 1]; Plan::ranks is 0 where the rule has too few vectors
  std::size_t scratch_bytes = 0;  ///< the most that any of them needs to select
};

/// Votes that the host does not know. It launches as if all n vectors participated, and the device
/// leaves the others out of the selection.
struct VotesOnDevice {
  PlannedDevice* device = nullptr;
  /// [n] float64, as Votes::weights; 0 for a vector that does not participate
  std::shared_ptr<void> weights = nullptr;
  PlansByCount of_rule = {};
  PlansByCount of_mean = {};
};

/// How much each subgroup counts in the sum over all ranks.
struct SubgroupWeights {
  /// [count] float64 on the device, as in rules::scale_share(); null without subgroups
  std::shared_ptr<void> totals = nullptr;
  int count = 1;
  int own = 0;

  double* data() const { return static_cast<double*>(totals.get()); }
};

struct PlanProgress {
  enum class Stage { kIdle, kChecking, kRunning, kMismatch };
  Stage stage = Stage::kIdle;
  unsigned checks = 0;  ///< the checks that have begun, modulo 2^30

  friend bool operator==(const PlanProgress&, const PlanProgress&) = default;
};

/// The copies of some device memory that the replays of a CUDA graph make.
class ReplayLog {
 public:
  using Record = std::vector<std::byte>;
  static constexpr unsigned kMaxRecords = 16;

  virtual ~ReplayLog() = default;
  /// Returns the latest records that it has not returned before, oldest first. It waits for no
  /// replay. Thread-safe.
  virtual std::vector<Record> take() = 0;
};

class PlannedDevice {
 public:
  virtual ~PlannedDevice() = default;

  /// While the result lives, the calling thread may enqueue work on the Device, and its scratch
  /// memory is reused from earlier calls.
  /// @param capture  Device::capture_of() the caller's stream
  virtual std::shared_ptr<void> use_this_thread(std::uint64_t capture) = 0;
  /// Frees the scratch memory beyond so many bytes at the end of each such use.
  virtual void limit_kept_memory(std::size_t bytes) = 0;

  /// Begins a check, and fills the table with zeros and this rank's row. Sum the tables of all
  /// ranks, and call compare().
  /// @param summarized  the vector with whose summary the row begins; may be null
  virtual void begin_check(const LaunchedPlan& plan, const CheckTable& table,
                           const rules::SketchedView* summarized) = 0;
  /// If the plans differ or a rank has aborted, the device stops until the transport has been
  /// aborted.
  virtual void compare(const LaunchedPlan& plan, const CheckTable& table) = 0;
  /// A whole check without messages. The self-test of the fused kernels must have passed.
  virtual void check_fused(const LaunchedPlan& plan) = 0;

  virtual PreviousOnDevice take_previous(const void* x, std::int64_t columns, DType dtype) = 0;

  /// Copies `plans` to the device for as long as this object lives, and waits for the copy.
  virtual const Plan* upload(std::span<const Plan> plans) = 0;
  /// Fills weights [ranks] with zeros and this rank's weight.
  virtual void cast_vote(double weight, double* weights) = 0;
  /// Returns VotesOnDevice::weights [voters]. Voter v has the sum of the `members` entries of
  /// `weights` from v * members on.
  virtual std::shared_ptr<void> count_votes(const double* weights, std::span<const int> voters,
                                            int members, double weight_cap) = 0;
  /// Like count_votes(), in every subgroup of so many voters. It writes SubgroupWeights::totals,
  /// and returns the weights of this rank's subgroup.
  virtual std::shared_ptr<void> count_subgroup_votes(const double* weights, int voters, int members,
                                                     double weight_cap,
                                                     const SubgroupWeights& subgroups) = 0;
  /// As rules::scale_share().
  virtual void scale_share(const SubgroupWeights& subgroups, rules::Share* share) = 0;
  /// As Device::scale(), among the vectors that participate.
  virtual void scale(const VotesOnDevice& votes, const Plan& plan, double* norms,
                     const rules::Decision& decision) = 0;
  /// Returns the centre [columns] of the vectors that participate, for Plan::needs_centre.
  virtual std::shared_ptr<void> centre(const VotesOnDevice& votes, const Rows& vectors) = 0;
  /// As Device::select(), apply_budget() and weigh(), among the vectors that participate. If they
  /// are too few for the rule, it fails closed. `budget` may be null.
  virtual void select(const VotesOnDevice& votes, const Plan& plan,
                      const rules::Distances& distances, const rules::Decision& decision,
                      const rules::BudgetCall* budget) = 0;

  /// Call it in a capture, after end(). Each replay that has not failed then logs the
  /// concatenation of `pieces`, whose addresses and sizes must be multiples of 8.
  virtual std::shared_ptr<ReplayLog> log_replays(
      std::span<const std::span<const std::byte>> pieces) = 0;

  /// Ends the work that follows a check, and acts as Device::fill_nan_if_aborted(). If that work
  /// fails, the device stops until the transport has been aborted. Call record_end() next.
  /// @param step  receives *step(), in device memory; may be null
  virtual void end(std::span<const std::span<std::byte>> results, const void* completion,
                   std::int64_t* step) = 0;
  virtual std::shared_ptr<const DeviceEvent> record_end() = 0;
  /// Takes the place of both after a bucket that leaves its exchange open. It usually needs no
  /// launch.
  virtual void end_bucket() = 0;

  /// The step of the current exchange in device memory. It counts the replays of graphs too.
  virtual const std::int64_t* step() const = 0;

  /// Lets progress() see the end_bucket() that the device has reached. One thread calls it
  /// regularly. It may block for as long as the device is stalled.
  virtual void query_bucket_ends() = 0;
  /// It reads only host memory, and also passes a fault of the fused kernels on to
  /// Transport::poll(). Thread-safe.
  virtual PlanProgress progress() const = 0;
  /// [ranks] The plan of each rank, once progress() has returned Stage::kMismatch.
  virtual std::vector<unsigned> numbers() const = 0;
};

}  // namespace byzccl
