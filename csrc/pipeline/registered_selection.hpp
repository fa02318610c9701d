// SPDX-License-Identifier: MIT
// The selector of a registered rule (byzccl/register_rule.hpp), which runs on the host.

#pragma once

#include <string>
#include <vector>

#include "csrc/pipeline/decide.hpp"

namespace byzccl {

/// One call of a rule's function. It is empty if the rule has failed closed without a call.
struct FunctionCall {
  std::vector<double> distances;
  std::vector<double> weights;
  std::string failure;  ///< why the weights cannot be used, or empty
};

/// The other ranks that make the same decision. Unlike the library's selectors, a program's
/// function may fail or decide differently on one of them.
class SelectionPeers {
 public:
  virtual ~SelectionPeers() = default;
  /// Waits until the device has D. Unlike a read, it has a timeout.
  virtual void await_distances() = 0;
  /// Throws on all ranks unless all of their calls have succeeded alike.
  virtual void compare(const FunctionCall& own) = 0;
};

/// Like Device::select(), for a registered rule. It waits for the device.
/// @param peers  null if this process decides alone
/// @throws InvalidArgument if the function fails, or a CUDA graph captures the device's work
/// @throws as SelectionPeers::compare() instead, if there are peers
void select_registered(const Selection& selection, DType dtype, Device& device,
                       SelectionPeers* peers);

}  // namespace byzccl
