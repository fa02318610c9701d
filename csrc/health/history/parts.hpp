// SPDX-License-Identifier: MIT
// Finds the files that belong to a run log, by their names.

#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <vector>

namespace byzccl::health {

/// The Unix times of the first and the last attempt to write entries that are not on the disk.
struct Marker {
  double first = 0;
  double last = 0;
};
/// By the id of their run.
using Markers = std::map<std::string, Marker>;

/// The files of one model, or of one group of ranks.
struct LogParts {
  std::filesystem::path path;                ///< It need not exist.
  std::vector<std::filesystem::path> older;  ///< as logrotate names them, oldest first
  Markers markers;
};

/// Returns those of `log` first, and then those of the logs whose names byzccl has derived from it,
/// such as run.model2.jsonl and run.rank4.jsonl.
std::vector<LogParts> parts_of_log(const std::filesystem::path& log);

/// Returns the empty file that exists while entries of that run wait for the disk. Its name has
/// Marker::first, and its time of change is Marker::last.
std::filesystem::path marker_of(const std::filesystem::path& log, const std::string& run,
                                double first);

}  // namespace byzccl::health
