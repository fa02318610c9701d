// SPDX-License-Identifier: MIT
// Numbers the sends and receives of each link, which no backend does. Without numbers, a damaged
// message could not be told from another step's.

#pragma once

#include <cstdint>

#include "torch_ext/csrc/verify/c10d_call.hpp"

namespace byzccl::torch::verify {

/// Returns how many calls have preceded this one on its end of the link, or kNoNumber. Call it
/// before the call is dispatched.
std::int64_t number_of_message(const C10dCall& call, at::Device device);

}  // namespace byzccl::torch::verify
