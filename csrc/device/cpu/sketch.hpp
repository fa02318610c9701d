// SPDX-License-Identifier: MIT
// The summary of a vector on the CPU: its count sketch and its norm, in one read.

#pragma once

#include <byzccl/rules/sketch.hpp>

namespace byzccl::cpu {

/// Writes summary [rules::kSummaryValues] in the vector's compute type. The result does not depend
/// on the number of threads, so equal vectors have equal summaries on all ranks with the same
/// Device::kind().
void summarize(const rules::SketchedView& vector, void* summary);

}  // namespace byzccl::cpu
