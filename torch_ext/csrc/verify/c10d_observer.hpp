// SPDX-License-Identifier: MIT
// Reads the results of torch's collectives after they are complete, and before the program changes
// them. It never waits earlier than the program does, because ranks that issue calls in different
// orders on different groups would then deadlock.
//
//   a synchronous call of NCCL    at once, on its stream
//   an asynchronous call of NCCL  after Work::wait(). If the program uses the future instead,
//   before
//                                 the first operator that needs a result, or after the backward
//                                 pass
//   Gloo                          in a callback of the future, or before the next operator
//   Gloo's reduce-scatter         after Work::wait() has copied the result, as it has no future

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
