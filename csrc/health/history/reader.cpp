// SPDX-License-Identifier: MIT
#include "csrc/health/history/reader.hpp"

#include <sys/stat.h>
#include <zlib.h>

#include <algorithm>
#include <cerrno>
#include <future>
#include <ranges>
#include <string>
#include <string_view>
#include <thread>
#include <utility>

#include "csrc/health/history/parts.hpp"
#include "csrc/health/history/summary.hpp"

namespace byzccl::health {

/// The decompressed text of one file, which may grow.
class LogReader::Text {
 public:
  explicit Text(std::filesystem::path path)
      : path_(std::move(path)), file_(gzopen(path_.c_str(), "rbe"), gzclose) {
    if (!file_ || ::stat(path_.c_str(), &opened_) != 0) fail();
  }

  const std::filesystem::path& path() const { return path_; }
  /// What was read, and has not been removed by the caller.
  std::string& unused() { return unused_; }
  bool is_broken_gzip() const { return is_broken_gzip_; }

  /// Returns where unused() begins, or nothing unless it is a plain file.
  std::optional<std::int64_t> offset() const {
    if (!S_ISREG(opened_.st_mode) || gzdirect(file_.get()) == 0) return std::nullopt;
    return gztell(file_.get()) - std::ssize(unused_);
  }
  void seek(std::int64_t offset) {
    gzdirect(file_.get());  // Until zlib knows that the file is plain, it would read up to there.
    if (gzseek(file_.get(), offset, SEEK_SET) != offset) fail();
  }

  /// Returns false at the end.
  bool read_more() {
    constexpr unsigned kPiece = 1 << 19;
    if (is_broken_gzip_) return false;
    const std::size_t before = unused_.size();
    unused_.resize(before + kPiece);
    gzclearerr(file_.get());  // The file may have grown.
    const int count = gzread(file_.get(), &unused_[before], kPiece);
    int error = Z_OK;
    gzerror(file_.get(), &error);
    if (error == Z_ERRNO) fail();
    is_broken_gzip_ = error != Z_OK;
    unused_.resize(before + std::max(count, 0));
    return count > 0;
  }

  /// Whether the file was rotated, by renaming or by truncation.
  bool is_replaced() const {
    struct stat now = {};
    if (::stat(path_.c_str(), &now) != 0 || !S_ISREG(now.st_mode)) return false;
    const bool is_same = now.st_dev == opened_.st_dev && now.st_ino == opened_.st_ino;
    // Until the job writes to a new file, it may still be writing to the old one.
    return is_same ? now.st_size < gzoffset(file_.get()) : now.st_size > 0;
  }

 private:
  [[noreturn]] void fail() const {
    throw std::filesystem::filesystem_error("cannot read", path_,
                                            std::error_code(errno, std::generic_category()));
  }

  std::filesystem::path path_;
  std::unique_ptr<gzFile_s, int (*)(gzFile)> file_;
  struct stat opened_ = {};
  std::string unused_;
  bool is_broken_gzip_ = false;
};

struct LogReader::Log {
  std::string place() const { return concat("line ", line, " of ", text->path().string()); }

  std::size_t index = 0;
  std::filesystem::path path;
  std::unique_ptr<Text> text = nullptr;
  std::int64_t line = 1;  ///< in `text`
  std::int64_t earlier_lines = 0;
  bool has_skipped_line = false;
  /// Whether `text` ends within an entry.
  bool is_unfinished = false;
};

LogReader::LogReader(std::filesystem::path log, bool is_strict)
    : path_(std::move(log)), is_strict_(is_strict) {}

LogReader::~LogReader() = default;

const std::filesystem::path& LogReader::path_of(std::size_t log) const {
  return logs_.at(log).path;
}

void LogReader::read(const Listener* listener) {
  for (const LogParts& parts : parts_of_log(path_)) {
    const auto known = std::ranges::find(logs_, parts.path, &Log::path);
    const bool is_new = known == logs_.end();
    Log& log = is_new ? logs_.emplace_back(Log{logs_.size(), parts.path}) : *known;
    history_.note_markers(log.index, parts.markers);
    for (const std::filesystem::path& part : is_new ? parts.older : decltype(parts.older)()) {
      read_part(log, part, listener);
      end_text(log, listener);
    }
    if (log.text) {
      const bool is_replaced = log.text->is_replaced();
      read_text(log, listener);
      if (is_replaced) end_text(log, listener);
    }
    if (!log.text && std::filesystem::exists(log.path)) read_part(log, log.path, listener);
  }
  if (is_strict_ && has_other_text_ && !history_.has_runs()) {
    throw InvalidArgument(path_.string() +
                          " is no run log, which has one JSON object in each line of UTF-8 text");
  }
}

void LogReader::read_with_summary() {
  constexpr std::int64_t kMostBytesBehind = 4 << 20;
  const std::vector<LogParts> all = parts_of_log(path_);
  if (std::optional<Summary> summary = read_summary(all)) {
    history_ = std::move(summary->history);
    for (const auto& [parts, position] : std::views::zip(all, summary->positions)) {
      Log& log = logs_.emplace_back(
          Log{logs_.size(), parts.path, nullptr, position.line, position.earlier_lines});
      if (position.offset < 0) continue;
      log.text = std::make_unique<Text>(parts.path);
      log.text->seek(position.offset);
    }
  }
  read();
  // A strict reader must still get to see a malformed entry.
  if (bytes_read_ < kMostBytesBehind || has_malformed_entry_ || !history_.has_runs() ||
      logs_.size() != all.size())
    return;
  Summary summary{{}, history_};
  for (const Log& log : logs_) {
    const std::optional<std::int64_t> offset = log.text ? log.text->offset() : -1;
    if (!offset || (log.text && log.text->is_replaced())) return;
    summary.positions.push_back({*offset, log.line, log.earlier_lines});
  }
  write_summary(all, summary);
}

void LogReader::read_part(Log& log, const std::filesystem::path& path, const Listener* listener) {
  log.text = std::make_unique<Text>(path);
  log.earlier_lines += std::exchange(log.line, 1) - 1;
  exists_ = true;
  read_text(log, listener);
}

void LogReader::read_text(Log& log, const Listener* listener) {
  std::string& text = log.text->unused();
  const bool was_broken = log.text->is_broken_gzip();
  bool has_grown = false;
  while (log.text->read_more()) {
    has_grown = true;
    if (std::min(text.find('\n'), text.size()) > kMostLineBytes) {
      throw InvalidArgument(concat(log.text->path().string(), " is no run log: a line exceeds ",
                                   kMostLineBytes >> 20, " MiB"));
    }
    const std::size_t whole = text.rfind('\n') + 1;
    take_lines(log, std::string_view(text).substr(0, whole), listener);
    text.erase(0, whole);
    bytes_read_ += static_cast<std::int64_t>(whole);
  }
  if (has_grown) {  // The last line lacks its end, but may have whole entries.
    const std::vector<LinePart> parts = parse_line(text, listener != nullptr);
    const auto* const last = parts.empty() ? nullptr : std::get_if<Unreadable>(&parts.back());
    const bool may_grow = last != nullptr && last->kind == Unreadable::Kind::kCutEntry;
    for (const LinePart& part : parts) {
      if (&part != &parts.back() || !may_grow) take(log, part, listener);
    }
    log.is_unfinished = may_grow;
    text = may_grow ? std::string(last->text) : "";
  }
  if (log.text->is_broken_gzip() && !was_broken)
    skip(log, Unreadable::Kind::kUnknown, "is the last of a gzip file that is not whole");
}

/// No more will be written to the file.
void LogReader::end_text(Log& log, const Listener* listener) {
  if (std::exchange(log.is_unfinished, false)) take_lines(log, log.text->unused() + "\n", listener);
  log.has_skipped_line = false;
  log.text.reset();
}

void LogReader::take_lines(Log& log, std::string_view text, const Listener* listener) {
  constexpr std::size_t kBytesOfThread = 32 << 10;
  constexpr std::size_t kMostThreads = 8;
  using Lines = std::vector<std::vector<LinePart>>;
  const auto parse = [has_ranks = listener != nullptr](std::string_view rest) {
    Lines lines;
    while (!rest.empty()) {
      const std::size_t end = rest.find('\n');
      lines.push_back(parse_line(rest.substr(0, end), has_ranks));
      rest.remove_prefix(end + 1);
    }
    return lines;
  };
  // The numbers of the ranks take most of a report's time.
  const std::size_t threads =
      listener == nullptr
          ? 1
          : std::clamp<std::size_t>(std::thread::hardware_concurrency(), 1, kMostThreads);
  const std::size_t share = std::max(text.size() / threads, kBytesOfThread);
  std::vector<std::future<Lines>> shares;
  while (!text.empty()) {
    const std::size_t size = std::min(text.find('\n', share), text.size() - 1) + 1;
    const std::launch where = shares.empty() ? std::launch::deferred : std::launch::async;
    shares.push_back(std::async(where, parse, text.substr(0, size)));
    text.remove_prefix(size);
  }
  for (std::future<Lines>& each : shares) {
    for (const std::vector<LinePart>& line : each.get()) {
      for (const LinePart& part : line) take(log, part, listener);
      ++log.line;
      log.has_skipped_line = false;
    }
  }
}

void LogReader::take(Log& log, const LinePart& part, const Listener* listener) {
  if (const auto* const text = std::get_if<Unreadable>(&part)) return skip(log, text->kind);
  if (const auto* const step = std::get_if<LoggedStep>(&part)) {
    const std::optional<std::size_t> run = history_.add_step(log.index, *step);
    if (run && listener != nullptr) listener->step(*run, *step);
    return;
  }
  const Json& entry = std::get<Json>(part);
  try {
    const std::optional<std::size_t> run = history_.add(log.index, entry);
    if (run && listener != nullptr) listener->entry(*run, entry);
  } catch (const MalformedEntry& error) {
    has_malformed_entry_ = true;
    if (!is_strict_) return skip(log, Unreadable::Kind::kUnknown);
    constexpr std::size_t kQuotedBytes = 80;
    throw InvalidArgument(concat(log.place(), " cannot be read: byzccl has not written the entry ",
                                 json_text(entry).substr(0, kQuotedBytes), ": ", error.what()));
  }
}

void LogReader::skip(Log& log, Unreadable::Kind kind, const char* problem) {
  if (!std::exchange(log.has_skipped_line, true)) ++skipped_lines_;
  if (!first_skipped_line_) first_skipped_line_ = log.earlier_lines + log.line;
  has_other_text_ |= kind != Unreadable::Kind::kCutEntry && !log.text->is_broken_gzip();
  if (kind == Unreadable::Kind::kOtherText) return;
  history_.note_gap(log.index, concat(log.place(), " ", problem),
                    /*is_one_entry=*/kind == Unreadable::Kind::kCutEntry);
}

History LogReader::history() const {
  History all = history_;
  for (const Log& log : logs_) {
    if (log.is_unfinished)
      all.note_gap(log.index, log.place() + " is cut off", /*is_one_entry=*/true);
    all.apply_markers(log.index);
  }
  return all;
}

History read_history(const std::filesystem::path& log, bool is_strict) {
  LogReader reader(log, is_strict);
  reader.read_with_summary();
  return reader.history();
}

}  // namespace byzccl::health
