// SPDX-License-Identifier: MIT
// The summary of a vector on the CPU: its count sketch and its norm, in one read.

#pragma once

#include <byzccl/rules/sketch.hpp>

namespace byzccl::cpu {

/// Writes summary [rules::kSummaryValues] of the vector's compute type. The bits do not depend on
/// the number of threads, so equal vectors have equal summaries on all ranks of one kind.
void summarize(const rules::SketchedView& vector, void* summary);

}  // namespace byzccl::cpu
