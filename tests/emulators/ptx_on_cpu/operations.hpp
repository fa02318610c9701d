// SPDX-License-Identifier: MIT
// Finds the function that executes a PTX instruction.

#pragma once

#include <string>
#include <unordered_map>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

using Table = std::unordered_map<std::string, Operation>;

/// Finds an operation on registers, whose operand 0 is the result. Returns null if it is unknown.
Operation find_arithmetic(const std::string& name);

/// Adds the operations of find_arithmetic() that only move data.
void add_exchanges(Table& table);

/// Finds a load, store, atomic or asynchronous copy. Operand 0 is the address, and the values
/// follow; for an atomic, the result comes first. Returns null if the operation is unknown.
/// @param type  for example "f32"
Operation find_access(const std::string& name, const std::string& type);

}  // namespace ptx_on_cpu
