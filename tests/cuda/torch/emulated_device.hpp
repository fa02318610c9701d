// SPDX-License-Identifier: MIT
// Presents the CUDA emulator to torch as its PrivateUse1 devices, and to the extension as CUDA.
//
// Streams and events are the emulator's. An operator enqueues its CPU kernel on the current stream,
// so a graph captures it. Tensor memory is never reused, so mistakes with torch's caching allocator
// do not show.

#pragma once

#include <c10/core/Device.h>

#include <cstddef>

#include "tests/cuda/support/host_counts.hpp"

namespace byzccl::test {

constexpr int kTorchDevices = 3;

/// Makes the device current for this thread, and returns it.
c10::Device use_torch_device(int index);

/// The control transport of the device's newest communicator.
Counting& control_of(c10::Device device);

/// The bytes of the largest tensor that this thread has allocated since it set this to 0.
std::size_t& largest_tensor();

}  // namespace byzccl::test
