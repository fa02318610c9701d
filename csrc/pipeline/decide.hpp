// SPDX-License-Identifier: MIT
// Every rule is one pipeline, and this is where it is written down:
//
//     x [n, d]  ->  D [n, n]  ->  W [rows, n]  ->  out [d]
//
// decide() goes from x to W; Device::combine() makes `out` of x and W. The CPU, a CUDA stream and
// the collectives all call them, and differ in two things: the device, and where the sums of
// squares over the columns of x come from.

#pragma once

#include <byzccl/report.hpp>
#include <byzccl/rules/decision.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>

#include "csrc/device/device.hpp"
#include "csrc/pipeline/phases.hpp"
#include "csrc/pipeline/votes.hpp"

namespace byzccl {

/// The squares that are summed over the columns of the rows that pre-aggregation makes of the
/// vectors.
enum class Squares : std::uint8_t {
  kNorms,      ///< squares of each row, before it is scaled
  kDistances,  ///< squared differences of each pair of rows
};

/// How many sums that is.
std::size_t sums_count(const Plan& plan, Squares squares);

/// Sums over all columns, in parts: the total adds the shards in ascending order.
struct Sums {
  std::shared_ptr<void> memory;  ///< [shards, sums_count()] float64 on the device
  int shards = 1;
  /// [n] squared norms over all columns, if they are known better than line n of D would have them.
  std::shared_ptr<void> norms = nullptr;
};

/// Norms are asked for first, if the plan needs them; decision.scales is set before distances are.
using SourceOfSums = std::function<Sums(Squares squares, const rules::Decision& decision)>;

/// A rule's decision. It stays on the device that made it until somebody reads it.
struct Selection {
  Plan plan = {};
  Votes votes = {};
  std::shared_ptr<void> memory = nullptr;     ///< rules::decision_bytes(plan)
  std::shared_ptr<void> distances = nullptr;  ///< D [lines, n] float64; null: none
  std::shared_ptr<void> norms = nullptr;      ///< [voters] float64, squared; null: at most in D

  rules::Decision decision() const { return rules::decision_at(plan, memory.get()); }
  /// Fills what describe() of report.hpp does; waits for the device.
  void describe(const Rule& rule, Device& device, Report& report) const;
};

/// From x to W. Never waits for the device.
/// @param votes  for whose voters the plan is made: x are their vectors
/// @param dtype  of the vectors; float64 only if all of them are
Selection decide(const Plan& plan, const Votes& votes, DType dtype, Device& device,
                 const SourceOfSums& sums, Phases& phases);

/// The decision of the plain mean of the voters, with their weights.
Selection decide_mean(const Votes& votes, Device& device);

/// Memory of the device that is 0.
std::shared_ptr<void> allocate_zeros(Device& device, std::size_t bytes);

}  // namespace byzccl
