// SPDX-License-Identifier: MIT
// The buffers in a repair. Healthy ranks may each have their own, so no vote can tell damage.

#pragma once

#include <map>
#include <string>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch::replicas {

/// Returns aliases of the buffers that a repair can replace, whose writes autograd does not see.
/// @param are_statistics  selects either the running statistics or all others
NamedTensors replaceable_buffers(const NamedTensors& buffers, bool are_statistics);

/// How large one rank's running statistics are while it is healthy. Its data may differ from the
/// other ranks'.
class BufferScales {
 public:
  /// Reads them in a check, and waits for the devices. Returns the name of one with a value that no
  /// data explain, or an empty text.
  std::string inspect(const NamedTensors& buffers);
  /// Call it if that check has found nothing to repair.
  void accept() { sound_ = inspected_; }

  /// Overwrites the buffers in `own` that are not finite, or far larger than both in `usual` and in
  /// the last accepted check. A layer's mean and variance are replaced together.
  /// @param own    from replaceable_buffers()
  /// @param usual  the finite values of healthy ranks, in the same order
  void replace_ruined(const NamedTensors& own, const NamedTensors& usual) const;

 private:
  std::map<std::string, double> inspected_;  // by layer
  std::map<std::string, double> sound_;
};

}  // namespace byzccl::torch::replicas
