// SPDX-License-Identifier: MIT
// Keeps the state of a LogReader in a hidden file beside a long log, so that the next reader takes
// in only the newer entries. The file is a cache: any other build, or a change of the log, voids
// it.

#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <vector>

#include "csrc/health/history/history.hpp"

namespace byzccl::health {

struct Summary {
  /// How far the reader has come in one of the job's logs.
  struct Position {
    std::int64_t offset = -1;  ///< in the newest part, if that exists
    std::int64_t line = 1;
    std::int64_t earlier_lines = 0;
  };

  std::vector<Position> positions;  ///< in the order of parts_of_log()
  History history;
};

/// Returns nothing unless the log's files have only grown since write_summary().
/// @param logs  from parts_of_log()
std::optional<Summary> read_summary(const std::vector<LogParts>& logs);
/// It does nothing in a folder that cannot be written.
/// @param logs  parts_of_log() from before the reading
void write_summary(const std::vector<LogParts>& logs, const Summary& summary);

}  // namespace byzccl::health
