// SPDX-License-Identifier: MIT
// Reads the checks of a run log. The views in Python read all of its entries, by the same rules.

#pragma once

#include <filesystem>
#include <optional>

#include "csrc/health/run_checks.hpp"

namespace byzccl::health {

/// Reads the log with its rotated parts, and skips lines that are damaged or cut off. Returns
/// nothing if the file does not exist, or if no run has started.
/// @throws InvalidArgument if the file is no run log
/// @throws std::filesystem::filesystem_error
std::optional<RunChecks> read_checks(const std::filesystem::path& log);

}  // namespace byzccl::health
