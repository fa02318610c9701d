// SPDX-License-Identifier: MIT
// Linked into every program that runs the library on the emulator. Emulated kernels are too slow
// for the timeout of the fused kernels' self-test, especially under a sanitizer.

#include <chrono>

#include "csrc/device/cuda/stream_pair.hpp"

namespace {

[[maybe_unused]] const auto limit = byzccl::cuda::self_test_limit() = std::chrono::seconds(60);

}  // namespace
