// SPDX-License-Identifier: MIT
// The stream on which the futures of reductions are completed.

#pragma once

#include <c10/core/impl/VirtualGuardImpl.h>

#include <optional>

namespace byzccl::torch {

/// A CUDA future synchronizes with the stream that completes it. That stream waits for the
/// reduction, so the caller's own would delay its remaining work. Returns nullopt for the CPU.
inline std::optional<c10::Stream> completion_stream(c10::Device device) {
  if (device.is_cpu()) return std::nullopt;
  return c10::impl::VirtualGuardImpl(device.type()).getStreamFromGlobalPool(device);
}

}  // namespace byzccl::torch
