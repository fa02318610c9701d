// SPDX-License-Identifier: MIT
#include "csrc/health/log_file.hpp"

#include <dlfcn.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <memory>

#include "csrc/health/advice.hpp"

namespace byzccl::health {
namespace {

namespace fs = std::filesystem;

/// Routine entries are dropped once so many bytes wait for the disk, and all at twice as many.
constexpr std::size_t kMostUnwritten = std::size_t{4} << 20;
/// last_entry() searches so many bytes.
constexpr std::int64_t kTailBytes = std::int64_t{4} << 20;
/// Steps do not look for a rotation for so long, because that is slow on shared storage.
constexpr std::chrono::seconds kRotationPause{1};

Json entry_of(const std::string& event, const Json& fields) {
  return joined({{"event", event}, {"time", std::round(unix_time() * 1000) / 1000}}, fields);
}

std::string line_of(const Json& entry) { return json_text(entry) + "\n"; }

std::string tail_of(const fs::path& path, std::int64_t bytes) {
  if (!fs::is_regular_file(path) || ::access(path.c_str(), R_OK) != 0) return "";
  const File file(path, File::Mode::kRead);
  return file.read_from(std::max<std::int64_t>(0, file.size() - bytes));
}

/// Returns the place of a part in the order of time, given what follows the log's name.
std::optional<std::int64_t> place_of_part(std::string_view ending) {
  if (ending.ends_with(".gz")) ending.remove_suffix(3);
  if (ending.size() < 2 || ending.find_first_not_of("0123456789", 1) != std::string_view::npos)
    return std::nullopt;
  const std::string digits(ending.substr(1));
  if (ending[0] == '.' && digits.size() <= 3) return -std::stoll(digits);
  if (ending[0] == '-' && digits.size() >= 8 && digits.size() <= 10) return std::stoll(digits);
  return std::nullopt;
}

/// Only a compressed log needs zlib, so it is loaded on demand, and no build needs its headers.
struct Zlib {
  void* library = dlopen("libz.so.1", RTLD_NOW | RTLD_LOCAL);
  void* (*open)(const char*, const char*) = find<decltype(open)>("gzopen");
  int (*read)(void*, void*, unsigned) = find<decltype(read)>("gzread");
  int (*close)(void*) = find<decltype(close)>("gzclose");

  template <class Function>
  Function find(const char* name) const {
    return library == nullptr ? nullptr : reinterpret_cast<Function>(dlsym(library, name));
  }
};

/// Passes the file's decompressed bytes to `take` in pieces.
void read_pieces(const fs::path& path, const std::function<void(std::string_view)>& take) {
  constexpr unsigned kPiece = 1 << 20;
  const auto fail = [&](int code) {
    throw fs::filesystem_error("", path, std::error_code(code, std::generic_category()));
  };
  const File file(path, File::Mode::kRead);
  if (file.read_from(0, 2) != "\x1f\x8b") {
    for (std::int64_t offset = 0; offset < file.size(); offset += kPiece)
      take(file.read_from(offset, kPiece));
    return;
  }
  static const Zlib kZlib;
  if (!kZlib.open || !kZlib.read || !kZlib.close) fail(ELIBACC);
  const std::unique_ptr<void, int (*)(void*)> stream(kZlib.open(path.c_str(), "rb"), kZlib.close);
  if (!stream) fail(EIO);
  std::string piece(kPiece, '\0');
  while (const int count = kZlib.read(stream.get(), piece.data(), kPiece)) {
    if (count < 0) fail(EIO);
    take(std::string_view(piece).substr(0, count));
  }
}

}  // namespace

std::vector<fs::path> rotated_parts(const fs::path& path) {
  const std::string name = path.filename().string();
  std::multimap<std::int64_t, fs::path> parts;
  std::error_code ignored;
  for (const auto& other : fs::directory_iterator(fs::absolute(path).parent_path(), ignored)) {
    const std::string other_name = other.path().filename().string();
    if (!other_name.starts_with(name)) continue;
    if (const auto place = place_of_part(std::string_view(other_name).substr(name.size())))
      parts.emplace(*place, path.parent_path() / other_name);
  }
  std::vector<fs::path> in_order;
  in_order.reserve(parts.size());
  for (const auto& [place, part] : parts) in_order.push_back(part);
  return in_order;
}

void for_each_line(const fs::path& path, const std::function<void(std::string_view)>& take) {
  std::string line;
  read_pieces(path, [&](std::string_view piece) {
    for (auto end = piece.find('\n'); end != std::string_view::npos; end = piece.find('\n')) {
      take(line.append(piece.substr(0, end)));
      line.clear();
      piece.remove_prefix(end + 1);
    }
    line.append(piece);
  });
  if (!line.empty()) take(line);
}

Json last_entry(const fs::path& path, const std::string& event) {
  const std::string start = R"({"event":")" + event + '"';
  std::string text = tail_of(path, kTailBytes);
  if (const auto place = text.rfind(start); place != std::string::npos)
    return parse_json(std::string_view(text).substr(place, text.find('\n', place) - place));
  const std::vector<fs::path> older = rotated_parts(path);
  if (older.empty()) return {};
  text.clear();
  for_each_line(older.back(), [&](std::string_view line) {
    if (line.starts_with(start)) text = line;
  });
  return parse_json(text);
}

std::int64_t append_entry(const fs::path& path, const std::string& event, const Json& fields) {
  File file(path, File::Mode::kAppend);
  for (std::string rest = line_of(entry_of(event, fields)); !rest.empty();)
    rest.erase(0, file.write_some(rest));
  return file.size();
}

LogFile::LogFile(const fs::path& path) : path_(fs::absolute(path)) {
  fs::create_directories(path_.parent_path());
  file_.emplace(path_, File::Mode::kAppend);
  is_regular_ = fs::is_regular_file(path_);
  move_to(path_);
}

void LogFile::move_to(fs::path path) {
  path_ = std::move(path);
  tolerating([&] {
    // The previous job may have ended in the middle of a line.
    const std::string last = tail_of(path_, 1);
    unwritten_ = last.empty() || last == "\n" ? "" : "\n";
  });
}

Json LogFile::last(const std::string& event) {
  Json entry;
  tolerating([&] { entry = last_entry(path_, event); });
  return entry;
}

void LogFile::write(const std::string& event, const Json& fields) {
  if (!file_) return;
  Json entry = entry_of(event, fields);
  const bool is_routine = event == "step" || event == "check";
  if (unwritten_.size() < kMostUnwritten * (is_routine ? 1 : 2)) unwritten_ += line_of(entry);
  flush(/*may_be_late=*/event == "step");
  if (event == "step") return;
  std::string key = event + json_text(field(fields, event == "warning" ? "code" : "rank"));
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

void LogFile::amend(const std::string& event, const Json& fields) {
  tolerating([&] {
    if (fs::is_regular_file(path_) && has_only_gained_warnings())
      size_ = append_entry(path_, event, fields);
  });
}

/// Another rank of the run may have added its last error.
bool LogFile::has_only_gained_warnings() const {
  const File file(path_, File::Mode::kRead);
  if (file.size() <= size_) return file.size() == size_;
  const std::string gained = file.read_from(size_, kTailBytes);
  for (std::size_t start = 0; start < gained.size();) {
    if (!std::string_view(gained).substr(start).starts_with(R"({"event":"warning")")) return false;
    start = std::min(gained.find('\n', start), gained.size()) + 1;
  }
  return true;
}

}  // namespace byzccl::health
