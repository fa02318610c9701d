// SPDX-License-Identifier: MIT
// Linked into every program that runs the library on the emulator. Emulated kernels are too slow
// for the timeout of the fused kernels' self-test, especially under a sanitizer, and emulated
// sums for the size of the warm-up.

#include <chrono>

#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/transport/nccl/nccl_transport.hpp"

namespace {

[[maybe_unused]] const auto limit = byzccl::cuda::self_test_limit() = std::chrono::seconds(60);
[[maybe_unused]] const auto warm_up_size = byzccl::nccl::warm_up_bytes() = 4096;

}  // namespace
