// SPDX-License-Identifier: MIT
// The combiner of one row of W on the CPU.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstdint>

#include "csrc/device/cpu/mix.hpp"

namespace byzccl::cpu {

/// Writes out [columns], the mix of vectors of `dtype`, accumulated in rank order in float32
/// (float64 for float64) and then rounded once to `dtype`. The accumulation is a plain sum and one
/// division, or one FMA per vector with the weight rounded to the compute type. One vector of
/// weight 1 is copied bit for bit. A mix without vectors gives zeros.
///
/// @param mix  must not be absent
/// @param out  may be one of the vectors; otherwise it overlaps none
void weighted_sum(const Mix& mix, std::int64_t columns, DType dtype, void* out);

}  // namespace byzccl::cpu
