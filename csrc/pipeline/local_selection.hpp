// SPDX-License-Identifier: MIT
// decide() for vectors in host memory.

#pragma once

#include "csrc/pipeline/decide.hpp"
#include "csrc/pipeline/segment_reader.hpp"

namespace byzccl {

/// @param rows    the voters, and then the previous output if it is used, as in SegmentReader
/// @param device  the CPU device
Selection decide_locally(const Plan& plan, const Votes& votes, const Segments& segments,
                         std::span<const int> rows, Device& device, Phases& phases,
                         BudgetUse* budget = nullptr);

}  // namespace byzccl
