// SPDX-License-Identifier: MIT
// Finds the checkpoints in a folder, and chooses among them, for byzccl/checkpoints.hpp and Python.

#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/json.hpp"
#include "csrc/health/run_checks.hpp"

namespace byzccl::health {

struct Checkpoint {
  std::filesystem::path path;
  double time = 0;  ///< when its last file was written
  CheckpointStatus status = CheckpointStatus::kUnchecked;
};

/// Returns the folder's checkpoints, the newest first. `checks` is null if the log has no run.
/// @param pattern  as in CheckpointOptions
/// @throws InvalidArgument if the pattern is empty or absolute
/// @throws std::filesystem::filesystem_error
std::vector<Checkpoint> checkpoints_in(const std::filesystem::path& folder,
                                       const std::optional<std::string>& pattern,
                                       const RunChecks* checks);

struct CheckpointChoice {
  /// A row of the table of messages.
  struct Said {
    std::string code;
    Json values;
  };

  std::optional<std::filesystem::path> chosen;
  std::vector<Said> messages;
};

/// Chooses the newest acceptable checkpoint in the result of checkpoints_in().
CheckpointChoice choose_checkpoint(const std::vector<Checkpoint>& found, const RunChecks* checks,
                                   const std::filesystem::path& log, bool allow_unchecked);

}  // namespace byzccl::health
