// SPDX-License-Identifier: MIT
// Parses PTX text into kernels.

#pragma once

#include <map>
#include <string>
#include <string_view>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// Where each kernel begins, by name: most are never launched, and stay text.
std::map<std::string, std::string_view> find_kernels(std::string_view ptx);

/// @param text  from the name of the kernel on. @throws std::runtime_error with the statement that
///              nobody here understands
Kernel parse_kernel(const std::string& name, std::string_view text);

}  // namespace ptx_on_cpu
