// SPDX-License-Identifier: MIT
// The one reader of a run log: for the choice of a checkpoint, the known faulty devices, and the
// views. It takes in the rotated parts, and the logs of the job's other models and groups.

#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "csrc/health/history/entries.hpp"
#include "csrc/health/history/history.hpp"

namespace byzccl::health {

class LogReader {
 public:
  /// A longer line is refused.
  static constexpr std::size_t kMostLineBytes = std::size_t{16} << 20;

  /// Gets each entry just after the history has, with the number that it has given the run.
  struct Listener {
    std::function<void(std::size_t run, const LoggedStep&)> step;
    std::function<void(std::size_t run, const Json&)> entry;
  };

  /// The file may be compressed by gzip, or a pipe, and need not exist.
  /// @param is_strict  whether a malformed entry and another file than a log are errors, not gaps
  explicit LogReader(std::filesystem::path log, bool is_strict = true);
  ~LogReader();
  LogReader(const LogReader&) = delete;
  LogReader& operator=(const LogReader&) = delete;
  LogReader(LogReader&&) = delete;
  LogReader& operator=(LogReader&&) = delete;

  /// Reads what the files have gained, and follows their rotation. It leaves an entry that is still
  /// being written to the next call. Only for a listener does it start threads.
  /// @throws InvalidArgument, std::filesystem::filesystem_error
  void read(const Listener* listener = nullptr);

  /// Like the first read(), but it continues from the log's Summary, and renews that if it is far
  /// behind. So it counts only the skipped lines after the summary.
  void read_with_summary();

  /// The entries so far.
  const History& so_far() const { return history_; }
  /// Returns the history if nothing more is written, so that an unfinished entry is a gap.
  History history() const;
  /// Whether any file of the log has been found.
  bool exists() const { return exists_; }
  /// The path of one of History's logs.
  const std::filesystem::path& path_of(std::size_t log) const;
  /// The number of lines with text that is no entry.
  std::int64_t skipped_lines() const { return skipped_lines_; }
  /// It is counted from 1, at the start of the oldest part.
  std::optional<std::int64_t> first_skipped_line() const { return first_skipped_line_; }

 private:
  class Text;
  struct Log;

  void read_part(Log& log, const std::filesystem::path& path, const Listener* listener);
  void read_text(Log& log, const Listener* listener);
  void end_text(Log& log, const Listener* listener);
  void take_lines(Log& log, std::string_view text, const Listener* listener);
  void take(Log& log, const LinePart& part, const Listener* listener);
  void skip(Log& log, Unreadable::Kind kind, const char* problem = "cannot be read");

  std::filesystem::path path_;
  bool is_strict_;
  History history_;
  std::vector<Log> logs_;
  std::int64_t bytes_read_ = 0;
  bool exists_ = false;
  bool has_other_text_ = false;
  bool has_malformed_entry_ = false;
  std::int64_t skipped_lines_ = 0;
  std::optional<std::int64_t> first_skipped_line_;
};

/// Reads a log with its summary. @throws as LogReader::read()
History read_history(const std::filesystem::path& log, bool is_strict = true);

}  // namespace byzccl::health
