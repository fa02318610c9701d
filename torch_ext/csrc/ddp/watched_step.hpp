// SPDX-License-Identifier: MIT
// The extra work of a step for those who watch its hook.

#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/ddp/previous_outputs.hpp"

namespace byzccl::torch {

class OwnGradient {
 public:
  struct Options {
    /// The questions come after the step. So the largest value and the norm of each parameter's
    /// gradient are taken now, on its device. Otherwise the gradients themselves are read, and
    /// nothing is done until then.
    bool late = false;
    /// The buckets are changed before they leave, so the parameters' gradients are not what is
    /// sent.
    bool altered = false;
    /// This rank was an outlier recently. That justifies one pass for the norms of gradients that
    /// cannot be read afterwards: altered ones, and views of their bucket.
    bool expects_outlier = false;
  };

  explicit OwnGradient(Options options) : options_(options) {}

  /// Before the bucket leaves.
  void add(const c10d::GradBucket& bucket);
  /// Waits for a device. Nothing if all is finite, or if nobody can tell: unless it is late,
  /// gradients that are views of their bucket are gone.
  std::optional<NotFinite> find(const PreviousOutputs& names) const;
  /// The name of the parameter whose gradient is farthest from the aggregate; empty if that cannot
  /// be told. Where only norms were kept, it compares them with the aggregate's, and if it is late,
  /// it takes the largest. Waits for a device.
  std::string find_deviating(const PreviousOutputs& names) const;

 private:
  struct Bucket {
    int index = 0;
    std::vector<at::Tensor> parameters;  ///< that have elements
    at::Tensor largest;                  ///< [parameters]; where it is late
    at::Tensor buffer;                   ///< where it is not
    std::vector<at::Tensor> parts;       ///< of the buffer, for each parameter
    at::Tensor norms;                    ///< [parameters]; where they were taken beforehand
    bool readable = false;               ///< the parameters keep the gradients that were sent
  };

  /// For each of its parameters.
  static std::vector<bool> find_finite(const Bucket& bucket);
  /// [parameters]; undefined if neither the gradients nor their norms were kept.
  static at::Tensor deviations(const Bucket& bucket);

  Options options_;
  std::vector<Bucket> buckets_;
};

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
