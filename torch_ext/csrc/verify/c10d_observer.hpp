// SPDX-License-Identifier: MIT
// Reads the results of torch's collectives after they are complete, and before the program changes
// them. It does not wait when a call is issued, because ranks that issue calls in different orders
// on different groups would then deadlock. docs/internals/collective_checks.md lists the moments.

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
