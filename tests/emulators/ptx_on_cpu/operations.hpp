// SPDX-License-Identifier: MIT
// Finds the function that executes a PTX instruction.

#pragma once

#include <string>
#include <unordered_map>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

using Table = std::unordered_map<std::string, Operation>;

/// Of values in registers: operand 0 is the result. Null: unknown.
Operation find_arithmetic(const std::string& name);

/// Those of find_arithmetic() that compute nothing.
void add_exchanges(Table& table);

/// Loads, stores, atomics and asynchronous copies: operand 0 is the address, then come the values,
/// of an atomic first the result. Null: unknown.
/// @param type  as "f32"
Operation find_access(const std::string& name, const std::string& type);

}  // namespace ptx_on_cpu
