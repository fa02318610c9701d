// SPDX-License-Identifier: MIT
// Finds the files that belong to a run log, by their names.

#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <vector>

namespace byzccl::health {

/// The files of one model, or of one group of ranks.
struct LogParts {
  std::filesystem::path path;                ///< It need not exist.
  std::vector<std::filesystem::path> older;  ///< as logrotate names them, oldest first
  /// The runs that could not write all of their entries, with the Unix time of their marker.
  std::map<std::string, double> incomplete;
};

/// Returns those of `log` first, and then those of the logs whose names byzccl has derived from it,
/// such as run.model2.jsonl and run.rank4.jsonl.
std::vector<LogParts> parts_of_log(const std::filesystem::path& log);

/// Returns the empty file that exists while entries of that run wait for the disk.
std::filesystem::path marker_of(const std::filesystem::path& log, const std::string& run);

}  // namespace byzccl::health
