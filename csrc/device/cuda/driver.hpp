// SPDX-License-Identifier: MIT
// What only CUDA's driver can tell. The library loads it when it is needed, as the runtime does.

#pragma once

namespace byzccl::cuda {

/// Functions of libcuda.so.1, which return 0 on success. A missing function is null.
struct Driver {
  int (*version)(int* version) = nullptr;
  int (*primary_context_state)(int device, unsigned* flags, int* is_active) = nullptr;
};
/// The functions in use, which an emulator may replace.
Driver& driver();

/// Whether this process has a primary context on the device. It is true if the driver cannot tell.
bool has_context(int device) noexcept;

}  // namespace byzccl::cuda
