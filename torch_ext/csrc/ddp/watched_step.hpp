// SPDX-License-Identifier: MIT
// The extra work that a step does while its hook is watched: locating faults in this rank's own
// gradient (OwnGradient) and measuring the distances between ranks (WatchedStep).

#pragma once

#include <ATen/core/ivalue.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/ddp/previous_outputs.hpp"
#include "torch_ext/csrc/ddp/watch_schedule.hpp"

namespace byzccl::torch {

using BucketFuture = c10::intrusive_ptr<c10::ivalue::Future>;

class OwnGradient {
 public:
  struct Options {
    /// The queries come after the step, when the gradients are gone. They can then use only the
    /// norms and the largest magnitudes that add() has computed on the device.
    bool late = false;
    /// Buckets are modified before they are sent, so they differ from the parameters' gradients.
    bool altered = false;
    /// This rank was an outlier recently. Only that justifies a pass over gradients that cannot be
    /// read afterwards: those of a late step, altered ones, and views of their bucket.
    bool expects_outlier = false;
  };

  explicit OwnGradient(Options options) : options_(options) {}

  /// Call this before the bucket is sent. Without `late`, the queries skip the bucket once `done`
  /// has completed, because the Reducer then overwrites its gradients.
  void add(const c10d::GradBucket& bucket, BucketFuture done);
  /// Locates non-finite values once the step has ended. Returns nullopt if there are none or they
  /// cannot be found: gradients that are views of their bucket are overwritten, and a late step
  /// knows nothing unless it expected an outlier.
  std::optional<NotFinite> find(const PreviousOutputs& names) const;
  /// Returns the name of the parameter whose gradient is farthest from the aggregate, or an empty
  /// string if that is unknown. If only norms were kept, it compares them with the aggregate's;
  /// with `late` it takes the largest norm. If the vector that was sent `was_finite`, a gradient
  /// with NaN was kept out of the reduction, and does not count.
  std::string find_deviating(const PreviousOutputs& names, bool was_finite) const;
  /// Describes each bucket by its largest parameter.
  std::vector<std::string> name_buckets(const PreviousOutputs& names) const;

 private:
  struct Bucket {
    int index = 0;
    std::vector<at::Tensor> parameters;    ///< only those with elements
    at::Tensor largest;                    ///< [parameters] only if add() computed them
    std::optional<c10d::GradBucket> sent;  ///< only without `late`
    at::Tensor norms;                      ///< [parameters]; only if add() computed them
    bool readable = false;                 ///< the parameters keep the gradients that were sent
    BucketFuture done;                     ///< only without `late`

    bool is_returned() const { return done && done->completed(); }
  };

  /// Returns whether each parameter's gradient is finite; empty if nothing was kept.
  static std::vector<bool> find_finite(const Bucket& bucket);
  /// Returns each parameter's deviation; undefined if neither gradients nor norms were kept.
  static at::Tensor deviations(const Bucket& bucket);

  Options options_;
  std::vector<Bucket> buckets_;
};

/// Whether the row is broken or flagged, or its reach exceeds `threshold` times the typical one.
/// Reaches add up over the buckets, so an outlier of a step is also one in some bucket.
bool is_outlier(const Report& report, int row, double threshold);

/// Returns the report of a rule that computes no distances, with those of the reduction `measured`.
Report with_distances(Report report, Report measured);

/// The extra work of one step. It is empty if the hook is neither watched nor measuring.
struct WatchedStep {
  std::optional<OwnGradient> own;  ///< set while the hook is watched
  std::optional<Rule> measuring;   ///< the rule of a second exchange, over `copies`
  std::vector<at::Tensor> copies;
  std::optional<Pending> measured;
  double threshold = 0;  ///< a row is an outlier if its reach exceeds this times typical_reach
  /// The number of further steps in which this rank may be an outlier; shared with Watching.
  std::shared_ptr<std::atomic<std::int64_t>> alert;

  /// As OwnGradient::add().
  void add(const c10d::GradBucket& bucket, BucketFuture done);
  /// Starts the measurement. Call it after the step's own exchange, even after a failure, because
  /// the other ranks wait for it. After survive() it keeps the copies and may be called again.
  /// Ranks that stay out of the step are not measured, but ignored ones are.
  void finish(Communicator& communicator, const Ballot& of_step);
  /// Builds the step's report. Unless `own` is late, call it once the buckets hold the aggregate
  /// and before the Reducer gets the last one back.
  StepReport read(Report report, int row, const PreviousOutputs& names);
};

/// The settings of watch() and measure(). The class is thread-safe.
class Watching {
 public:
  /// @param altered  as OwnGradient::Options::altered
  explicit Watching(bool altered) : altered_(altered) {}

  void watch(bool on);
  /// As ReducerHook::measure(). `begun` is the number of steps that have begun.
  void measure(std::int64_t every, Rule rule, std::int64_t begun);
  bool ever_measures();

  /// @param late  whether the step's report is read only after the Reducer has its buckets back
  WatchedStep begin(std::int64_t begun, bool late);

 private:
  const bool altered_;
  const std::shared_ptr<std::atomic<std::int64_t>> alert_ =
      std::make_shared<std::atomic<std::int64_t>>(0);
  std::mutex mutex_;
  bool watched_ = false;
  WatchSchedule schedule_;
  Rule rule_;
};

}  // namespace byzccl::torch
