// SPDX-License-Identifier: MIT
// Appends the entries of a run log to its file, which may be rotated or lack space for a while.

#pragma once

#include <chrono>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/file.hpp"
#include "csrc/health/json.hpp"

namespace byzccl::health {

/// Returns an entry of the present time, with the fields of `stamp` and then the others.
Json entry_of(const std::string& event, const Json& stamp, const Json& fields);

/// Adds one entry to a file that another process may be writing.
/// @throws std::filesystem::filesystem_error
void append_entry(const std::filesystem::path& path, const Json& entry);

/// Writes each line at once, so that readers see it. While it cannot, an empty file tells them so,
/// which needs no space. Only the constructor throws, and the class is not thread-safe.
class LogFile {
 public:
  /// Creates the file and its folder. @throws std::filesystem::filesystem_error
  explicit LogFile(const std::filesystem::path& path);

  const std::filesystem::path& path() const { return path_; }
  bool has_unwritten() const { return file_ && !unwritten_.empty(); }
  /// Writes another regular file. Call it before the first entry.
  void move_to(std::filesystem::path path);
  /// @param entry  It names its run.
  void write(Json entry);
  /// Writes what is left. With `may_be_late`, it may go to a file that was just rotated.
  void flush(bool may_be_late = false);
  void close();
  /// Adds an entry after close().
  void amend(const Json& entry);
  /// Returns why the file cannot be used, once for each period in which that is so.
  std::optional<std::string> take_error() { return std::exchange(error_, std::nullopt); }

 private:
  void reopen();
  void mark(bool is_incomplete);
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
  std::string run_;
  bool is_marked_ = false;
  std::optional<std::string> error_;
};

}  // namespace byzccl::health
