// SPDX-License-Identifier: MIT
// The checksum of a vector that should be identical on all ranks, computed in one pass.

#pragma once

#include "csrc/device/device.hpp"

namespace byzccl::cpu {

/// The value depends only on the bytes. It detects accidental differences, but not deliberate
/// collisions.
Digest digest(const void* x, std::int64_t columns, DType dtype);

}  // namespace byzccl::cpu
