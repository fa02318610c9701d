// SPDX-License-Identifier: MIT
// Chooses the checkpoint from which a job should resume, by the run log.
// docs/reference/run_log.md defines which checkpoints are clean.

#pragma once

#include <byzccl/warning.hpp>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <vector>

namespace byzccl {

/// What the run log says about a checkpoint, from the best to the worst.
enum class CheckpointStatus : std::uint8_t {
  kClean,        ///< A later check has passed, for all models of the job.
  kUnchecked,    ///< No check covers it, and the log has neither a finding nor a gap.
  kMayBeDamaged  ///< A finding or a gap concerns it, or the checkpoint that its run has loaded.
};

struct Checkpoint {
  std::filesystem::path path;
  double time = 0;  ///< a Unix time: as the log has recorded it, or that of its first file
  CheckpointStatus status = CheckpointStatus::kUnchecked;
};

struct CheckpointOptions {
  /// A glob below the folder, such as "step-*", that matches the checkpoints, which are files or
  /// folders. By default, they are those that the log has recorded, the files that end in .pt,
  /// .pth, .pth.tar, .ckpt or .safetensors, and the folders with names such as checkpoint-500,
  /// step_500 or 500. A name that ends in .new, .partial or .tmp counts as unfinished, unless the
  /// pattern ends in the same way.
  std::optional<std::string> pattern = std::nullopt;
  /// Also accepts a checkpoint about which no check says anything, such as the last one of a
  /// healthy run. A job then loses no steps in an ordinary restart.
  bool allow_unchecked = false;
  /// It is called if newer checkpoints are passed over, or if the log has a gap or no run. By
  /// default, the warning goes to stderr.
  std::function<void(const Warning&)> warn = {};
};

/// Returns the newest checkpoint in `folder` that the run log shows to be clean, if there is one.
///
/// A checkpoint is clean if it was saved before a check that all ranks passed, by a run that did
/// not resume from a damaged one. One from RobustDataParallel::save_checkpoint() is known by its
/// content, and any other by the times of its files. The call changes no checkpoint and does not
/// communicate. Before a job's first run, the folder and the log need not exist. If it returns
/// nothing although list_checkpoints() finds some, a job should stop instead of starting from
/// scratch.
/// @param log  the file that all runs of the job were given as their log. Its rotated parts and the
///             logs of the job's other models are read too.
/// @throws InvalidArgument if `log` is no run log, if the pattern is empty or absolute, or if the
///                         choice would rest on times that contradict the steps in the names
/// @throws std::filesystem::filesystem_error if a file cannot be read
std::optional<std::filesystem::path> newest_clean_checkpoint(const std::filesystem::path& folder,
                                                             const std::filesystem::path& log,
                                                             const CheckpointOptions& options = {});

/// Returns the checkpoints in `folder`, the newest first. There are none before a job's first run.
/// @param pattern  as in CheckpointOptions
/// @throws as newest_clean_checkpoint(), except for times that contradict the names
std::vector<Checkpoint> list_checkpoints(const std::filesystem::path& folder,
                                         const std::filesystem::path& log,
                                         const std::optional<std::string>& pattern = std::nullopt);

/// Returns the checkpoints that no restart needs, the newest first. It deletes nothing.
///
/// It leaves out the newest `keep`, the newest clean one, and the one that a restart would take if
/// a fault were found now. Call it on one rank, after a save.
/// @param pattern  as in CheckpointOptions. It has no default, which would also match other files.
/// @throws as list_checkpoints(), and InvalidArgument if `keep` is negative
std::vector<std::filesystem::path> deletable_checkpoints(const std::filesystem::path& folder,
                                                         const std::filesystem::path& log,
                                                         const std::string& pattern, int keep);

}  // namespace byzccl
