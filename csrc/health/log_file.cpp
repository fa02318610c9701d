// SPDX-License-Identifier: MIT
#include "csrc/health/log_file.hpp"

#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <fstream>
#include <system_error>

#include "csrc/base/printable.hpp"
#include "csrc/health/advice.hpp"
#include "csrc/health/history/parts.hpp"

namespace byzccl::health {
namespace {

namespace fs = std::filesystem;

/// Routine entries are dropped once so many bytes wait for the disk, and all at twice as many.
constexpr std::size_t kMostUnwritten = std::size_t{4} << 20;
/// Steps do not look for a rotation for so long, because that is slow on shared storage.
constexpr std::chrono::seconds kRotationPause{1};

std::string line_of(const Json& entry) { return json_text(entry) + "\n"; }

bool is_readable(const fs::path& path) {
  return fs::is_regular_file(path) && ::access(path.c_str(), R_OK) == 0;
}

/// It explains EILSEQ, which the system calls an invalid multibyte character.
struct EncodingErrors final : std::error_category {
  const char* name() const noexcept override { return "encoding"; }
  std::string message(int /*code*/) const override { return "The log is not UTF-8 text"; }
};

/// No program could read a log in UTF-16, or a compressed one, after entries were appended to it.
/// The first two characters tell, and the zero bytes that a crash may leave are no obstacle.
void check_encoding(const fs::path& path) {
  if (!is_readable(path)) return;
  const std::string head = File(path, File::Mode::kRead).read_from(0, 8);
  const std::size_t first = first_character(head).second;
  if (first == head.size() || (first > 0 && first_character(head.substr(first)).second > 0)) return;
  static const EncodingErrors kErrors;
  throw fs::filesystem_error("cannot append", path, std::error_code(EILSEQ, kErrors));
}

bool ends_within_line(const fs::path& path) {
  if (!is_readable(path)) return false;
  const File file(path, File::Mode::kRead);
  return file.size() > 0 && file.read_from(file.size() - 1, 1) != "\n";
}

}  // namespace

Json entry_of(const std::string& event, const Json& stamp, const Json& fields) {
  // The times of other entries than steps decide on which side of them a checkpoint was saved.
  const double now = unix_time();
  const double time = event == "step" ? std::floor(now * 1e3) / 1e3 : std::ceil(now * 1e6) / 1e6;
  return joined(joined({{"event", event}, {"time", time}}, stamp), fields);
}

void append_entry(const fs::path& path, const Json& entry) {
  File file(path, File::Mode::kAppend);
  for (std::string rest = line_of(entry); !rest.empty();) rest.erase(0, file.write_some(rest));
}

LogFile::LogFile(const fs::path& path) : path_(fs::absolute(path)) {
  fs::create_directories(path_.parent_path());
  check_encoding(path_);
  file_.emplace(path_, File::Mode::kAppend);
  is_regular_ = fs::is_regular_file(path_);
  move_to(path_);
}

void LogFile::move_to(fs::path path) {
  path_ = std::move(path);
  // The previous job may have ended in the middle of a line.
  tolerating([&] { unwritten_ = ends_within_line(path_) ? "\n" : ""; });
}

void LogFile::write(Json entry) {
  if (!file_) return;
  const auto event = entry.at("event").get<std::string>();
  if (run_.empty()) entry.at("run").get_to(run_);
  const bool is_routine = event == "step" || event == "check";
  if (unwritten_.size() < kMostUnwritten * (is_routine ? 1 : 2)) unwritten_ += line_of(entry);
  flush(/*may_be_late=*/event == "step");
  if (event == "step") return;
  std::string key = event + json_text(field(entry, event == "warning" ? "code" : "rank"));
  std::erase_if(newest_, [&](const auto& each) { return each.first == key; });
  newest_.emplace_back(std::move(key), std::move(entry));
}

void LogFile::flush(bool may_be_late) {
  if (unwritten_.empty() || !file_) return;
  tolerating([&] {
    const bool is_recent = may_be_late && looked_at_ &&
                           std::chrono::steady_clock::now() < *looked_at_ + kRotationPause;
    if (is_regular_ && !is_recent) reopen();
    while (!unwritten_.empty()) {
      const std::size_t count = file_->write_some(unwritten_);
      unwritten_.erase(0, count);
      size_ += static_cast<std::int64_t>(count);
    }
    has_failed_ = false;
  });
  if (is_regular_ && !run_.empty()) update_marker();
}

/// The next flush tries again after a failure.
void LogFile::update_marker() {
  std::error_code error;
  if (unwritten_.empty()) {
    if (!marker_.empty()) fs::remove(marker_, error);
    if (!error) marker_.clear();
    return;
  }
  if (marker_.empty()) marker_ = marker_of(path_, run_, unix_time());
  std::ofstream(marker_).close();
  // Readers compare this time with those of the entries, and the storage has a clock of its own.
  fs::last_write_time(marker_, fs::file_time_type::clock::now(), error);
}

/// Follows a rotation, by renaming or by truncation, and replaces a stale handle.
void LogFile::reopen() {
  looked_at_ = std::chrono::steady_clock::now();
  file_ = File(path_, File::Mode::kAppend);
  const std::int64_t size = file_->size();
  if (size < size_) {
    std::string repeated;
    for (const auto& [key, entry] : newest_)
      repeated += line_of(joined(entry, {{"repeated", true}}));
    unwritten_.insert(0, repeated);
  }
  size_ = size;
}

void LogFile::tolerating(const std::function<void()>& work) {
  try {
    work();
  } catch (const fs::filesystem_error& error) {
    if (error.code() == std::errc::interrupted) return;  // The next flush writes the rest.
    if (!std::exchange(has_failed_, true)) error_ = error_text(error);
  }
}

void LogFile::close() {
  flush();
  file_.reset();
}

void LogFile::amend(const Json& entry) {
  tolerating([&] {
    if (fs::is_regular_file(path_)) append_entry(path_, entry);
  });
}

}  // namespace byzccl::health
