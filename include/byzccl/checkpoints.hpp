// SPDX-License-Identifier: MIT
// Chooses the checkpoint from which a job should resume, by its files' times and the run log.
// docs/reference/operations.md defines which checkpoints are clean.

#pragma once

#include <byzccl/warning.hpp>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>

namespace byzccl {

struct CheckpointOptions {
  /// A glob below the folder, such as "step-*", that matches the checkpoints, which are files or
  /// folders. By default, they are the files that end in .pt, .pth, .pth.tar, .ckpt or
  /// .safetensors, and the folders with names such as checkpoint-500, step_500 or 500. A name that
  /// ends in .new, .partial or .tmp counts as unfinished, unless the pattern ends in the same way.
  std::optional<std::string> pattern = std::nullopt;
  /// Also accepts a checkpoint about which no check says anything, such as the last one of a
  /// healthy run. A job then loses no steps in an ordinary restart.
  bool allow_unchecked = false;
  /// It is called if newer checkpoints are passed over, or if the log has no run. By default, the
  /// warning goes to stderr.
  std::function<void(const Warning&)> warn = {};
};

/// Returns the newest checkpoint in `folder` that the run log shows to be clean, if there is one.
///
/// A checkpoint is clean if it was saved before a check that all ranks passed, by a run that did
/// not resume from a damaged one. Only the times of the files are read, so a copy must keep them.
/// The call changes no file and does not communicate. Before a job's first run, the folder and the
/// log need not exist. Python's function of the same name makes the same choice.
/// @param log  the file that all runs of the job were given as their log. Its rotated parts are
///             read too, and damaged lines are skipped.
/// @throws InvalidArgument if `log` is no run log, or the pattern is empty or absolute
/// @throws std::filesystem::filesystem_error if a file cannot be read
std::optional<std::filesystem::path> newest_clean_checkpoint(const std::filesystem::path& folder,
                                                             const std::filesystem::path& log,
                                                             const CheckpointOptions& options = {});

}  // namespace byzccl
