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
  /// @param on_local_update  runs at the start of the next pass, which fails if it throws
  explicit BackwardPasses(std::function<void()> on_local_update);
  ~BackwardPasses();
  BackwardPasses(const BackwardPasses&) = delete;
  BackwardPasses& operator=(const BackwardPasses&) = delete;

  /// Adds those of the parameters that are new. All must require a gradient.
  void observe(const NamedTensors& parameters);
  /// Calls `on_local_update` if there was one.
  void check();
  /// Runs a pass that is not local. Returns the trainable parameters that it has not reached.
  std::vector<std::string> run(const at::Tensor& loss);
  /// Whether the parameters have changed since a local pass that no reduction has followed.
  bool has_changed() const;

 private:
  /// Identifies the contents of a gradient without keeping its memory.
  struct Stamp {
    c10::weak_intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl> tensor;
    std::int64_t version;

    bool operator==(const Stamp&) const = default;
  };

  void reach(std::size_t index);
  std::vector<Stamp> stamps() const;
  at::Tensor sample() const;

  NamedTensors parameters_;
  const std::function<void()> on_local_update_;
  std::vector<unsigned> hooks_;
  std::mutex mutex_;  // Several threads may run local passes at once.
  bool is_local_ = true;
  std::vector<bool> is_reached_;
  int last_pass_ = -1;
  std::vector<Stamp> stamps_;  // These are from the end of the last local pass.
  at::Tensor sample_;          // It is defined while the gradients of local passes are unreduced.
  const void* sampled_data_ = nullptr;  // These two describe the first parameter at that time.
  std::int64_t sampled_version_ = 0;
};

}  // namespace byzccl::torch
