// SPDX-License-Identifier: MIT
// The extra work of a step for those who watch its hook.

#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "byzccl_reducer.hpp"
#include "own_gradient.hpp"
#include "previous_outputs.hpp"

namespace byzccl::torch {

/// One step. Empty if nobody watches.
struct WatchedStep {
  std::optional<OwnGradient> own;  ///< where somebody wants to know
  std::optional<Rule> measuring;   ///< of a second exchange, that of the copies
  std::vector<at::Tensor> copies;
  std::optional<Pending> measured;
  double threshold = 0;  ///< a row is an outlier if its reach exceeds this many times M
  /// For how many more steps an outlier of this rank is expected; shared with Watching.
  std::shared_ptr<std::atomic<std::int64_t>> alert;

  /// Before the bucket leaves.
  void add(const c10d::GradBucket& bucket);
  /// Behind the step's own exchange. Also after a failure: the other ranks count on this one.
  /// Where exchanges outlive a loss, it keeps the copies, and may be called again.
  void finish(Communicator& communicator);
  /// When the buckets hold the aggregate and before the Reducer gets them, unless `own` is late.
  StepReport read(Report report, int row, const PreviousOutputs& names);
};

/// The watchers' requests. Threads may share one.
class Watching {
 public:
  /// @param altered  as OwnGradient::Options::altered
  explicit Watching(bool altered) : altered_(altered) {}

  void watch(bool on);
  /// As those of ReducerHook. `begun` is how many steps have begun.
  void measure(std::int64_t every, Rule rule, std::int64_t begun);

  /// @param late  the step's report is read when its buckets are gone
  WatchedStep begin(std::int64_t begun, bool late);

 private:
  const bool altered_;
  const std::shared_ptr<std::atomic<std::int64_t>> alert_ =
      std::make_shared<std::atomic<std::int64_t>>(0);
  std::mutex mutex_;
  bool watched_ = false;
  std::int64_t every_ = 0;  // never
  std::int64_t first_ = 0;  // step to measure
  Rule rule_;
};

}  // namespace byzccl::torch
