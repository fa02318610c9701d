// SPDX-License-Identifier: MIT
// Where this rank's own gradient of a step is not finite, or deviates most. Nobody asks before the
// reduction has found its row to be an outlier, and then the buckets hold the aggregate.

#pragma once

#include <optional>
#include <string>
#include <vector>

#include "byzccl_reducer.hpp"
#include "previous_outputs.hpp"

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

}  // namespace byzccl::torch
