// SPDX-License-Identifier: MIT
// Every rule runs the same pipeline, which this file defines:
//
//     x [n, d]  ->  D [n, n]  ->  W [rows, n]  ->  out [d]
//
// decide() computes W from x; Device::combine() computes `out` from x and W. The CPU path, the CUDA
// path and the collectives all call both. They differ only in the device, and in where the sums of
// squares over the columns of x come from.

#pragma once

#include <byzccl/report.hpp>
#include <byzccl/rules/decision.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>

#include "csrc/device/device.hpp"
#include "csrc/pipeline/budget_use.hpp"
#include "csrc/pipeline/phases.hpp"
#include "csrc/pipeline/votes.hpp"

namespace byzccl {

class SelectionPeers;  // registered_selection.hpp

/// Which squares are summed over the columns of the pre-aggregated rows.
enum class Squares : std::uint8_t {
  kNorms,       ///< squares of each row, before it is scaled
  kDistances,   ///< squared differences of each pair of rows
  kUnfiltered,  ///< the same for the voters' own vectors, which only a HistoryStep asks for
};

/// The number of sums of that kind.
std::size_t sums_count(const Plan& plan, Squares squares);

/// Sums over all columns, split by shard. The total adds the shards in ascending order.
struct Sums {
  std::shared_ptr<void> memory;  ///< [shards, sums_count()] float64 on the device
  int shards = 1;
  /// [n] squared norms over all columns, if they are known more accurately than from row n of D.
  std::shared_ptr<void> norms = nullptr;
};

/// Supplies the sums. decide() requests the norms first, if the plan needs them, and sets
/// decision.scales before it requests the distances.
using SourceOfSums = std::function<Sums(Squares squares, const rules::Decision& decision)>;

/// Receives the owner and the size of a block of device memory. The owner may be null.
using BlockVisitor = std::function<void(std::shared_ptr<void>& block, std::size_t bytes)>;

/// A rule's decision. It stays on the device that computed it until it is read.
struct Selection {
  Plan plan = {};
  Votes votes = {};
  std::shared_ptr<void> memory = nullptr;     ///< rules::decision_bytes(plan)
  std::shared_ptr<void> distances = nullptr;  ///< D [lines, n] float64; null: none
  std::shared_ptr<void> norms = nullptr;  ///< [voters] float64, squared; null: in D, if anywhere
  std::shared_ptr<void> budget_record = nullptr;  ///< rules::BudgetCall::record; null: no budget

  rules::Decision decision() const { return rules::decision_at(plan, memory.get()); }
  /// The decision without the distances and norms, which the report needs only over all buckets.
  Selection without_distances() const {
    return {plan, votes, memory, nullptr, nullptr, budget_record};
  }
  /// Fills the fields that follow from the decision, reads d, and leaves the others unchanged.
  /// Waits for the device. A voter's values are stored at its index among all vectors; non-voters
  /// get NaN and share 0. After `bucketing`, the values of the buckets are stored consecutively
  /// instead.
  void describe(const Rule& rule, Device& device, Report& report) const;
  /// Visits the memory that describe() reads.
  void for_each_block(const BlockVisitor& visit);
};

/// Fills norms and zeros from the voters' squared norms [voters].
void describe_norms(const Votes& votes, const double* squares, Report& report);

/// Computes W from x. It waits for the device only under a registered rule.
/// @param votes  the voters that the plan was made for; x holds their vectors
/// @param dtype  the vectors' type; float64 only if all of them are
/// @param peers  as in select_registered()
Selection decide(const Plan& plan, const Votes& votes, DType dtype, Device& device,
                 const SourceOfSums& sums, Phases& phases, BudgetUse* budget = nullptr,
                 SelectionPeers* peers = nullptr);

/// The decision of the plain mean of the voters, with their weights.
Selection decide_mean(Votes votes, Device& device);

/// Allocates zeroed memory on the device.
std::shared_ptr<void> allocate_zeros(Device& device, std::size_t bytes);

}  // namespace byzccl
