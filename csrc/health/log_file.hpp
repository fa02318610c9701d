// SPDX-License-Identifier: MIT
// Appends the entries of a run log to its file, which may be rotated or lack space for a while.

#pragma once

#include <chrono>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "csrc/health/file.hpp"
#include "csrc/health/json.hpp"

namespace byzccl::health {

/// Returns the older parts as logrotate names them, by number or by date, oldest first.
std::vector<std::filesystem::path> rotated_parts(const std::filesystem::path& path);

/// Passes each line of a file to `take`, without its end. The file may be compressed by gzip.
/// @throws std::filesystem::filesystem_error
void for_each_line(const std::filesystem::path& path,
                   const std::function<void(std::string_view)>& take);

/// Returns the last entry of that event near the end of a log, or null.
/// @throws std::filesystem::filesystem_error
Json last_entry(const std::filesystem::path& path, const std::string& event);

/// Adds one entry to the newest run of a file, and returns the file's size.
/// @throws std::filesystem::filesystem_error
std::int64_t append_entry(const std::filesystem::path& path, const std::string& event,
                          const Json& fields);

/// Writes each line at once, so that readers see it. Only the constructor throws, and the class is
/// not thread-safe.
class LogFile {
 public:
  /// Creates the file and its folder. @throws std::filesystem::filesystem_error
  explicit LogFile(const std::filesystem::path& path);

  const std::filesystem::path& path() const { return path_; }
  bool has_unwritten() const { return file_ && !unwritten_.empty(); }
  /// Writes another regular file. Call it before the first entry.
  void move_to(std::filesystem::path path);
  /// As last_entry().
  Json last(const std::string& event);
  void write(const std::string& event, const Json& fields);
  /// Writes what is left. With `may_be_late`, it may go to a file that was just rotated.
  void flush(bool may_be_late = false);
  void close();
  /// Adds an entry after close(), unless the file may have a newer run.
  void amend(const std::string& event, const Json& fields);
  /// Returns why the file cannot be used, once for each period in which that is so.
  std::optional<std::string> take_error() { return std::exchange(error_, std::nullopt); }

 private:
  void reopen();
  bool has_only_gained_warnings() const;
  void tolerating(const std::function<void()>& work);

  std::filesystem::path path_;
  std::optional<File> file_;
  bool is_regular_ = false;
  std::string unwritten_;
  /// The last entry of each event and rank or code, in order. A new file begins with these.
  std::vector<std::pair<std::string, Json>> newest_;
  std::int64_t size_ = 0;
  std::optional<std::chrono::steady_clock::time_point> looked_at_;
  bool has_failed_ = false;
  std::optional<std::string> error_;
};

}  // namespace byzccl::health
