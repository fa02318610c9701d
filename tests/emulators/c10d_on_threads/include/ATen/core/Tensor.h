// SPDX-License-Identifier: MIT
// As much of tensors as declarations need.

#pragma once

namespace at {

struct Tensor {};
struct Device {};
inline constexpr Device kCPU{};

}  // namespace at
