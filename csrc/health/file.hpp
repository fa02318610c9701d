// SPDX-License-Identifier: MIT
// An open file without a buffer, whose errors keep their cause. A stream loses that.

#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>

namespace byzccl::health {

/// All methods throw std::filesystem::filesystem_error.
class File {
 public:
  enum class Mode : std::uint8_t { kRead, kAppend, kReadAndAppend };

  /// The modes that append create the file.
  File(const std::filesystem::path& path, Mode mode);
  ~File();
  File(File&& other) noexcept;
  File& operator=(File&& other) noexcept;

  std::int64_t size() const;
  /// Returns the bytes from `offset` on, but at most `most`.
  std::string read_from(std::int64_t offset, std::int64_t most = INT64_MAX) const;
  /// Returns how many bytes were written, which is at least one.
  std::size_t write_some(std::string_view bytes);
  void truncate(std::int64_t size);
  /// Waits until the content is on the storage, if the file system can tell.
  void sync() const;
  /// Returns false if another File has the lock. A file system without locks grants it to all.
  bool try_lock() const;

 private:
  int descriptor_;
};

/// Returns the Unix time of a file's last change.
double modified_at(const std::filesystem::path& path);
/// Returns a text such as "[Errno 13] Permission denied: 'run/log.jsonl'".
std::string error_text(const std::filesystem::filesystem_error& error);

}  // namespace byzccl::health
