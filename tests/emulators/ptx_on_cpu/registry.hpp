// SPDX-License-Identifier: MIT
// The program's kernels, which the code that nvcc generates registers before main().

#pragma once

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// Adds the kernels of a fat binary, as passed to __cudaRegisterFatBinary().
void add_kernels(const void* fat_binary);
/// Registers `function` as the host stub of `kernel`.
void name_kernel(const void* function, const char* kernel);
/// Returns the kernel of a host stub, parsing its PTX on first use.
const Kernel& kernel_of(const void* function);

}  // namespace ptx_on_cpu
