// SPDX-License-Identifier: MIT
// The kernels of the program, as nvcc's code registers them before main().

#pragma once

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// Adds the kernels of a fat binary, as __cudaRegisterFatBinary() gets it.
void add_kernels(const void* fat_binary);
/// `function` is the host's for that kernel.
void name_kernel(const void* function, const char* kernel);
/// Reads its PTX when it is first asked for. PTX_WEAKEN in the environment, such as "fused_sum
/// barrier 3", has a part of a kernel's name, and what weaken() does to it.
const Kernel& kernel_of(const void* function);

}  // namespace ptx_on_cpu
