// SPDX-License-Identifier: MIT
// Gives a checkpoint its name only once it is whole, and records its identity in the run log.

#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <vector>

#include "csrc/health/file.hpp"

namespace byzccl::health {

class Reporter;

/// The program writes into a hidden folder beside the checkpoint, under the final name, because
/// some formats store that name or add a suffix to it. All methods throw
/// std::filesystem::filesystem_error.
class NewCheckpoint {
 public:
  /// Returns the path at which the program writes the checkpoint `path`.
  static std::filesystem::path unfinished(const std::filesystem::path& path);

  /// Creates the hidden folder, or empties one that a crash has left.
  /// @throws InvalidArgument if `path` is a folder that holds the run log or the working directory,
  ///                         or if another process of this host is saving it
  NewCheckpoint(Reporter& reporter, const std::filesystem::path& path, std::int64_t step);
  ~NewCheckpoint() { close(); }
  NewCheckpoint(const NewCheckpoint&) = delete;
  NewCheckpoint& operator=(const NewCheckpoint&) = delete;

  /// Moves all that the program has written into place. @throws InvalidArgument if that is nothing
  void finish();
  /// Removes whatever finish() has not moved.
  void close() noexcept;

 private:
  Reporter& reporter_;
  const std::filesystem::path given_;  // to the program
  const std::filesystem::path folder_;
  const std::int64_t step_;
  const double began_;
  std::optional<File> lock_;
  bool is_moving_ = false;
};

/// Records a checkpoint that a framework has just saved under its final name.
/// @param files  those of its files that are complete
/// @throws std::filesystem::filesystem_error
void record_checkpoint(Reporter& reporter, const std::filesystem::path& path,
                       const std::vector<std::filesystem::path>& files, std::int64_t step);

}  // namespace byzccl::health
