// SPDX-License-Identifier: MIT
// The state that lets a rule leave out ranks whose gradients deviate steadily.

#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

namespace byzccl {

/// A filter in front of a rule (docs/rules.md, section 11). A steady bias hides in the noise of one
/// step, but grows faster than noise over many. So the filter keeps a decaying sum of each rank's
/// deviations, and leaves out up to f ranks that are outliers there or in the present step. The
/// rule gets the present vectors of the others, so the optimizer sees no delay. The attackers'
/// rule is replaced by their mean, in which each is clipped to a limit that the honest ranks set.
///
///     const auto history = std::make_shared<HistoryFilter>();
///     for (...) communicator.all_reduce(x, d, dtype, rule, nullptr, {.history = history}).wait();
///
/// Each rank has its own object for each gradient that it reduces. The object takes 16 KiB of host
/// memory for each voter and 8 bytes for each pair, whatever the gradient's size. It restarts if
/// the number of voters changes. On a CUDA device, its reductions make the host wait for the
/// distances. The class is thread-safe.
class HistoryFilter {
 public:
  /// @param seed  makes runs repeatable.
  ///
  /// Without it, the filter draws a secret seed, so that no bias can be fitted to its sketches.
  /// With `Algorithm::kSketched`, CommunicatorOptions::sketch_seed has both of these roles too.
  explicit HistoryFilter(std::optional<std::uint64_t> seed = std::nullopt);
  ~HistoryFilter();
  HistoryFilter(const HistoryFilter&) = delete;
  HistoryFilter& operator=(const HistoryFilter&) = delete;

  /// Returns what a checkpoint needs, once the filter's reductions have finished. It is equal on
  /// all ranks, holds no secret, and is empty before the first reduction.
  std::vector<double> state() const;
  /// Continues from a state(), also from one of version 0.4.0.
  /// @throws InvalidArgument if state() cannot have returned it
  void load(const std::vector<double>& state);
  /// Makes voter k of later reductions continue the history of voter left[k] of `voters`. Call it
  /// when ranks continue without lost ones.
  /// @throws InvalidArgument unless `left` is ascending and in [0, voters)
  void renumber(int voters, std::vector<int> left);

 private:
  friend class HistoryStep;
  struct State;
  const std::unique_ptr<State> state_;
};

}  // namespace byzccl
