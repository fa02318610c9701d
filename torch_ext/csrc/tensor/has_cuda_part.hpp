// SPDX-License-Identifier: MIT
// The only thing in libbyzccl_torch that depends on whether CUDA is built. It has a file without
// torch's headers, so that turning CUDA on or off recompiles almost nothing.

#pragma once

namespace byzccl::torch {

/// Whether the build includes libbyzccl_torch_cuda.
bool has_cuda_part();

}  // namespace byzccl::torch
