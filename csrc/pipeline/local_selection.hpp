// SPDX-License-Identifier: MIT
// decide() for vectors in host memory.

#pragma once

#include "csrc/pipeline/decide.hpp"

namespace byzccl {

/// @param rows    the voters' vectors
/// @param device  the CPU device
Selection decide_locally(const Plan& plan, const Votes& votes, const Rows& rows, Device& device,
                         Phases& phases);

}  // namespace byzccl
