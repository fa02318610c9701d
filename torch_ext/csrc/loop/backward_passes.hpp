// SPDX-License-Identifier: MIT
// Observes all backward passes through the parameters of a C++ loop, also those that reduce
// nothing.

#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <mutex>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// A local pass is one that no reduction ends, as in gradient accumulation. A local update is a
/// change of the parameters between such a pass and the clearing of its gradients.
///
/// torch's C++ optimizers have no hooks, and a write through Tensor::data() leaves no trace in the
/// version counter. So this class keeps a sample of the parameters' values. It waits for a device
/// only if the gradients of a local pass were cleared or changed before their reduction.
class BackwardPasses {
 public:
  /// @param on_repeated_update  runs if a local update follows another without a reduction between
  explicit BackwardPasses(std::function<void()> on_repeated_update);
  ~BackwardPasses();
  BackwardPasses(const BackwardPasses&) = delete;
  BackwardPasses& operator=(const BackwardPasses&) = delete;

  /// Adds those of the parameters that are new. All must require a gradient.
  void observe(const NamedTensors& parameters);
  /// Whether there was a local update since the last reduction, which has not been undone.
  bool has_local_update();
  /// Runs a pass that is not local. Returns the trainable parameters that it has not reached.
  std::vector<std::string> run(const at::Tensor& loss);
  /// Whether the gradients of a local pass are still as it has left them.
  bool has_local_gradients() const {
    return at_local_pass_.values.defined() && stamps() == stamps_;
  }
  /// The number of local passes that have accumulated a gradient.
  std::int64_t local_passes() const { return local_passes_; }
  /// Whether the parameters have changed since a local pass that no reduction has followed.
  bool has_changed() const { return has_changed(at_local_pass_) || has_changed(before_updates_); }

 private:
  struct Sample {
    at::Tensor values;
    const void* data = nullptr;  // These two describe the first parameter.
    std::int64_t version = 0;
  };
  /// Identifies the contents of a gradient without keeping its memory.
  struct Stamp {
    c10::weak_intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl> tensor;
    std::int64_t version;

    bool operator==(const Stamp&) const = default;
  };

  void reach(std::size_t index);
  void look_for_update();
  std::vector<Stamp> stamps() const;
  Sample sample() const;
  bool has_changed(const Sample& since) const;

  NamedTensors parameters_;
  const std::function<void()> on_repeated_update_;
  std::vector<unsigned> hooks_;
  std::mutex mutex_;  // Several threads may run local passes at once.
  bool is_local_ = true;
  std::vector<bool> is_reached_;
  int last_pass_ = -1;
  std::int64_t local_passes_ = 0;
  std::vector<Stamp> stamps_;  // These are from the end of the last local pass.
  Sample at_local_pass_;       // It has values while the gradients of local passes are unreduced.
  Sample before_updates_;      // It has values from the first local update to the next reduction.
};

}  // namespace byzccl::torch
