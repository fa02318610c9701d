// SPDX-License-Identifier: MIT
// Per-parameter state that is kept between training steps: the last output of a rule, or a worker's
// momentum.

#pragma once

#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <unordered_map>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// State is kept per parameter, because the Reducer rebuilds its buckets after the first step. The
/// class is thread-safe.
class PreviousOutputs {
 public:
  /// Storage for the output of one bucket, with the layout of the bucket's buffer.
  struct Room {
    at::Tensor flat;
    NamedTensors parts = {};  ///< views of `flat`, one per parameter
    bool known = false;       ///< whether `flat` holds a previous output

    std::optional<at::Tensor> previous() const {
      return known ? std::optional(flat) : std::nullopt;
    }
  };

  explicit PreviousOutputs(const NamedTensors& parameters);

  /// Returns the bucket's previous output in dtype `type`, by default that of the bucket. While
  /// the bucket stays the same, so does the memory, which lets the replays of a graph advance it.
  /// @throws InvalidArgument if a parameter has no name, or if a capture would need new memory
  Room recall(const c10d::GradBucket& bucket, std::optional<at::ScalarType> type = std::nullopt);
  /// Replaces the bucket's previous output with `buffer`, which has the bucket's layout.
  void keep(const at::Tensor& buffer, const Room& bucket);
  /// Returns an empty string for a parameter that was not passed to the constructor.
  std::string name_of(const at::Tensor& parameter) const;

  /// Returns copies of the stored outputs.
  NamedTensors state() const;
  /// @throws InvalidArgument if a name or shape does not match the model
  void check(const NamedTensors& state) const;
  /// `state` must have passed check(). After a capture it is copied into the memory that the graph
  /// uses, and a parameter that it lacks gets zeros.
  void load(const NamedTensors& state);

 private:
  const Room* find_room(const c10d::GradBucket& bucket, at::ScalarType type) const;

  // The keys are only compared. The Reducer keeps its parameters alive while it calls the hook.
  std::unordered_map<const at::TensorImpl*, std::string> names_;
  std::map<std::string, std::vector<std::int64_t>> shapes_;

  mutable std::mutex mutex_;
  std::map<std::string, at::Tensor> outputs_;
  std::map<std::string, Room> rooms_;  // Each is stored under the name of its first parameter.
  bool is_captured_ = false;
};

}  // namespace byzccl::torch
