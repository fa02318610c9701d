// SPDX-License-Identifier: MIT
// Simulates a defective device, by damaging the results of torch's kernels in this process.

#pragma once

#include <c10/core/DeviceType.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

namespace torch {
class Library;
}

namespace byzccl::torch {

struct DefectOptions {
  /// The share of these operators' calls that go wrong, from 0 to 1.
  double rate = 0.1;
  /// ATen's names, with the overload.
  std::vector<std::string> operators = {"mm", "mm.out", "addmm", "addmm.out", "bmm", "bmm.out"};
  /// "bit" flips the sign or one of the two highest mantissa bits in four consecutive elements, and
  /// "last-bit" the lowest bit. "stuck" always flips the sign of the same elements. "scale" makes
  /// the whole result 1 % too large.
  std::string kind = "bit";
  /// The type of device whose kernels go wrong.
  c10::DeviceType device = c10::DeviceType::CPU;
  std::uint64_t seed = 0;
  /// The defect ends after this many wrong results, like a transient fault.
  std::optional<std::int64_t> max_strikes = std::nullopt;
  /// Whether the constructor leaves it to install() to replace the kernels.
  bool is_deferred = false;
};

/// While it exists, some kernels of this process return wrong results. It is for drills.
///
///     DefectiveKernels defect({.rate = rank == 1 ? 0.1 : 0, .device = world.device.type()});
///
/// Like hardware, it knows nothing of the model, lies below autograd and autocast, and strikes in
/// every thread. It draws from no global generator. Torch does not lock its table of kernels, so no
/// other thread may call these operators while their kernels are replaced or restored.
class DefectiveKernels {
 public:
  /// @throws InvalidArgument  for an unknown kind or operator, and for a value out of range
  explicit DefectiveKernels(const DefectOptions& options = {});
  ~DefectiveKernels();

  /// Replaces torch's kernels, unless it has done so already.
  void install();
  /// Restores torch's kernels. It keeps the count, and the state of its generator.
  void uninstall();

  double rate() const;
  /// Any thread may call it at any time.
  /// @throws InvalidArgument  for a rate outside of [0, 1]
  void set_rate(double rate);
  /// The number of wrong results so far.
  std::int64_t strikes() const;
  void set_strikes(std::int64_t strikes);

 private:
  class Defect;
  class Kernel;

  std::shared_ptr<Defect> defect_;
  std::unique_ptr<::torch::Library> library_;
};

}  // namespace byzccl::torch
