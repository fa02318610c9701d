// SPDX-License-Identifier: MIT
// Parses PTX text into kernels.

#pragma once

#include <map>
#include <string>
#include <string_view>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// The start of each kernel's text, by name. Most kernels are never launched, and so never parsed.
std::map<std::string, std::string_view> find_kernels(std::string_view ptx);

/// @param text  starts at the kernel's name
/// @throws std::runtime_error with the statement that the parser does not support
Kernel parse_kernel(const std::string& name, std::string_view text);

}  // namespace ptx_on_cpu
