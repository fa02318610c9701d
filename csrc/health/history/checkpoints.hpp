// SPDX-License-Identifier: MIT
// Finds the checkpoints in a folder, and chooses among them, for byzccl/checkpoints.hpp and Python.

#pragma once

#include <byzccl/checkpoints.hpp>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/history/history.hpp"

namespace byzccl::health {

/// Returns the folder's checkpoints, the newest first.
/// @param pattern  as in CheckpointOptions
/// @throws InvalidArgument if the pattern is empty or absolute
/// @throws std::filesystem::filesystem_error
std::vector<Checkpoint> checkpoints_in(const std::filesystem::path& folder,
                                       const std::optional<std::string>& pattern,
                                       const History& history);

/// Implements newest_clean_checkpoint(), but passes `options.warn` the messages of all levels.
std::optional<std::filesystem::path> choose_checkpoint(const std::filesystem::path& folder,
                                                       const std::filesystem::path& log,
                                                       const CheckpointOptions& options);

}  // namespace byzccl::health
