// SPDX-License-Identifier: MIT
// Maps a kernel's instructions to source lines, using nvcc's -lineinfo.

#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// Such as "arrival.cuh: return meeting_.meet(...);": an instruction's own line, then that of each
/// caller up to the kernel. Each goes on with the line below it, which tells like ones apart. Lines
/// of the toolkit are left out.
/// nvcc names a caller by its line alone. Where that line was inlined twice, the callers above it
/// may be those of the other copy.
using Origin = std::vector<std::string>;

struct TracedKernel {
  Kernel kernel;
  std::vector<Origin> origins;  ///< of each instruction
};

/// @param name  a part of the kernel's mangled name
/// @throws std::runtime_error if the file has no such kernel
TracedKernel trace_kernel(const std::filesystem::path& ptx, const std::string& name);

}  // namespace ptx_on_cpu
