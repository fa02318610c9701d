// SPDX-License-Identifier: MIT
// The limits of a saved state, beyond its tensors. An archive has JSON texts, whose bytes count. In
// a dict of Python, each value and each character counts, as often as it occurs.

#pragma once

#include <cstddef>

namespace byzccl::health {

constexpr std::size_t kMostStateSize = 1 << 24;
/// The record of health, which is a part of the state. It has room for 10,000 faulty devices.
constexpr std::size_t kMostRecordSize = 1 << 20;

}  // namespace byzccl::health
