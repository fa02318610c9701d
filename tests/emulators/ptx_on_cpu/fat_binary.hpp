// SPDX-License-Identifier: MIT
// Extracts the PTX that nvcc embeds in a program.

#pragma once

#include <string>

namespace ptx_on_cpu {

/// The text of every PTX file in a fat binary, as __cudaRegisterFatBinary() gets it. It is
/// compressed by zstd, as CUDA 13 does. @throws std::runtime_error if it is packed otherwise
std::string ptx_of(const void* wrapper);

}  // namespace ptx_on_cpu
