// SPDX-License-Identifier: MIT
// A stub of at::Tensor that is just enough for declarations.

#pragma once

namespace at {

struct Tensor {};
struct Device {};
inline constexpr Device kCPU{};

}  // namespace at
