// SPDX-License-Identifier: MIT
// Scales the loss and clips the gradients of a C++ loop, as its MixedPrecision says.

#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <vector>

#include "torch_ext/csrc/byzccl_data_parallel.hpp"

namespace byzccl::torch {

/// Gradients are scaled only while a backward pass runs, so the program never sees a scaled one.
/// The scale is a power of two, by which a multiplication is exact.
class LoopPrecision {
 public:
  struct LossScale {
    static constexpr std::int64_t kMostExponent = 64;

    std::int64_t exponent = 0;
    std::int64_t updates = 0;  ///< since the scale has last changed
  };

  /// @throws InvalidArgument for a bad option, and as check_master_weights()
  LoopPrecision(const MixedPrecision& options, const NamedTensors& parameters);

  at::ScalarType compute() const { return options_.compute; }
  bool scales() const { return options_.compute == at::kHalf; }
  /// It is 1 unless scales().
  double factor() const;
  /// @throws InvalidArgument if the loop computes in 16 bits, and trains a parameter of 16 bits
  void check_master_weights(const NamedTensors& parameters) const;

  /// Calls `pass` with the scaled loss. It must write only the gradients of the `parameters` and of
  /// the leaves of the loss.
  /// @param is_local  whether no reduction ends the pass
  void run(const at::Tensor& loss, const std::vector<at::Tensor>& parameters, bool is_local,
           const std::function<void(const at::Tensor&)>& pass);
  void note_reduction() { has_new_gradients_ = true; }
  /// Returns whether the update of these parameters must be skipped, and adapts the scale. If it
  /// scales, it waits for the device once.
  /// @param counts  whether the gradient of a parameter takes part in that decision
  bool skips(const std::vector<at::Tensor>& parameters,
             const std::function<bool(const at::Tensor&)>& counts);
  bool clips() const { return options_.clip_norm.has_value(); }
  /// Call it only if it clips(). It waits for no device.
  void clip(const std::vector<at::Tensor>& parameters) const;

  /// The scale as a tensor on the CPU, which a repair may overwrite. It is undefined unless
  /// scales().
  const at::Tensor& state() const { return state_; }
  std::optional<LossScale> saved() const;
  /// Without a value, it begins with the initial scale again.
  void load(std::optional<LossScale> scale);

 private:
  LossScale read() const;
  void write(LossScale scale);

  const MixedPrecision options_;
  at::Tensor state_;
  bool has_new_gradients_ = false;
  std::optional<LossScale> before_update_;  // All optimizers of an update change the scale once.
};

}  // namespace byzccl::torch
