// SPDX-License-Identifier: MIT
// The environment variables that configure the monitor, and their comparison between the ranks.

#pragma once

#include <byzccl/health.hpp>
#include <byzccl/warning.hpp>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "csrc/store/key_store.hpp"

namespace byzccl::health {

/// Returns Python's name, which the environment uses too.
const char* name_of(OnFault on_fault);
std::optional<OnFault> parse_on_fault(const std::string& name);

/// Reads BYZCCL_ON_FAULT. @throws InvalidArgument
std::optional<OnFault> on_fault_of_environment();
/// Reads BYZCCL_VERIFY_EVERY. @throws InvalidArgument
std::optional<std::int64_t> verify_every_of_environment();

/// Compares the variables that must be equal on all ranks with those of the first rank that has
/// made this call on `store`, and returns a warning for each that differs.
///
/// It waits for no other rank, and takes two requests if the variables are equal. Of the ranks that
/// differ in a variable, only the first warns. The last of the `size` ranks removes the keys.
/// @param increment  adds one to the number under a key of `store`, and returns the sum
std::vector<Warning> compare_variables(
    recovery::KeyStore& store, const std::function<std::int64_t(const std::string&)>& increment,
    int job_rank, int size);

}  // namespace byzccl::health
