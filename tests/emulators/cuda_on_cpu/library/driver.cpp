// SPDX-License-Identifier: MIT
// Replaces the driver's knowledge of contexts in programs that run the library on the emulator.

#include "csrc/device/cuda/driver.hpp"

#include "cuda_on_cpu/runtime.hpp"

namespace cuda_on_cpu::driver {
namespace {

int primary_context_state(int device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = has_context(device) ? 1 : 0;
  return 0;
}

[[maybe_unused]] const auto function = byzccl::cuda::driver().primary_context_state =
    primary_context_state;

}  // namespace
}  // namespace cuda_on_cpu::driver
