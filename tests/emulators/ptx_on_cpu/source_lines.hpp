// SPDX-License-Identifier: MIT
// Maps a kernel's instructions to source lines, using nvcc's -lineinfo.

#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// An instruction's source line, followed by that of each caller up to the kernel, such as
/// "arrival.cuh: return meeting_.meet(...);". Each entry includes the next source line, to
/// distinguish identical lines. Lines in the CUDA toolkit are left out.
/// nvcc identifies a caller only by its line. If that line was inlined twice, the callers above it
/// may be those of the other copy.
using Origin = std::vector<std::string>;

struct TracedKernel {
  Kernel kernel;
  std::vector<Origin> origins;  ///< one per instruction
};

/// @param name  a part of the kernel's mangled name
/// @throws std::runtime_error if the file has no such kernel
TracedKernel trace_kernel(const std::filesystem::path& ptx, const std::string& name);

}  // namespace ptx_on_cpu
