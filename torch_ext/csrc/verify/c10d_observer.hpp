// SPDX-License-Identifier: MIT
// Reads the results of torch's collectives after they are complete, and before the program changes
// them. It does not wait when a call is issued, because ranks that issue calls in different orders
// on different groups would then deadlock. A result is read at these moments:
//
// - NCCL, synchronous: at once.
// - NCCL, asynchronous: after Work.wait(), before an operator that needs it, or after a backward
//   pass that has dropped the Work.
// - Gloo: when its future completes, or after the wait() of a reduce-scatter.
// - A receive: in its Work.wait(), or that of its batch. With torch 2.16's NCCL backend, before the
//   first operator that reads it.
//
// docs/reference/threat_model.md lists the programs that change a result earlier.
//
// Torch has no public interface for four facts, so they are read from its internals: Gloo's count
// of collectives, the end of its wait for a receive, NCCL's count of open groups, and the
// profiler's record of a wait.

#pragma once

#include <ATen/record_function.h>

#include <functional>
#include <optional>

#include "torch_ext/csrc/verify/step_check.hpp"

namespace byzccl::torch::verify {

/// Gets the outputs of a function that has returned or thrown.
using AfterFunction = std::function<void(c10::ArrayRef<c10::IValue> outputs, bool has_thrown)>;

/// Call it before each function of a verified step. The result is null if nothing must follow.
/// @param call  is nullopt unless the function is an operator that nothing intercepts
AfterFunction observe_collectives(const at::RecordFunction& function,
                                  const std::optional<Call>& call, const Steps& steps);

}  // namespace byzccl::torch::verify
