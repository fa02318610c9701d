// SPDX-License-Identifier: MIT
// Describes the machine for the files of results.

#pragma once

#include <cstdint>
#include <string>
#include <utility>
#include <variant>
#include <vector>

namespace byzccl::bench {

using Facts = std::vector<std::pair<std::string, std::variant<std::string, std::int64_t>>>;

/// Returns the CPU model, cores, threads, instruction set, compiler and byzccl version.
Facts machine_facts();

}  // namespace byzccl::bench
