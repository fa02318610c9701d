// SPDX-License-Identifier: MIT
// The functions of byzccl/update_guard.hpp for tensors on any devices.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/update_guard.hpp>
#include <cstdint>
#include <mutex>
#include <unordered_map>
#include <vector>

namespace byzccl::torch {

/// The class is thread-safe. It waits for a device only to bring `found_inf` to gradients on the
/// CPU.
class UpdateGuard {
 public:
  /// Guards dense and sparse gradients, real or complex, on the current streams of their devices.
  /// Returns the number of those that it cannot read, such as 8-bit tensors and subclasses.
  /// On each device, an update begins with the first of its calls that has a gradient there.
  /// @param found_inf  a scalar on any device, or undefined; it replaces GuardOptions::found_inf
  std::int64_t apply(const std::vector<at::Tensor>& gradients, GuardOptions options,
                     const at::Tensor& found_inf = {});
  /// Returns the largest counts of any device, as far as the devices have come.
  GuardCounts counts() const;

 private:
  mutable std::mutex mutex_;
  GuardCounts on_cpu_;
  std::unordered_map<at::Device, GuardCounts*> on_gpus_;
  std::vector<at::Device> begun_on_;  // the devices that have had a gradient in this update
};

/// Returns the largest absolute value in each tensor, or NaN. It waits once for each device.
/// @throws InvalidArgument unless they are dense, and float16, bfloat16, float32 or float64
std::vector<double> largest_magnitudes(const std::vector<at::Tensor>& tensors);

}  // namespace byzccl::torch
