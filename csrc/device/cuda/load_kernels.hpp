// SPDX-License-Identifier: MIT
// Loads the library's kernels ahead of their first launch.

#pragma once

#include <cstddef>

namespace byzccl::cuda {

/// Loads every kernel on the current device, and returns their number. CUDA otherwise loads a
/// kernel at its first launch, which may wait for all running kernels. That deadlocks if the kernel
/// of another NCCL communicator is waiting for a rank that is in the same position.
/// @throws CudaError, for example if the build has no code for the device's architecture
std::size_t load_kernels();

}  // namespace byzccl::cuda
