// SPDX-License-Identifier: MIT
#include "csrc/health/log_reader.hpp"

#include <algorithm>
#include <charconv>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "csrc/health/log_file.hpp"

namespace byzccl::health {
namespace {
namespace log_lines {

constexpr std::size_t kNone = std::string_view::npos;
constexpr std::string_view kSpaces = " \t\r\n\f\v";
/// An editor or a JSON tool may have put these and a byte order mark around the entries.
constexpr std::string_view kPadding = " \t\r\n[,]\xef\xbb\xbf";

std::string_view without_leading(std::string_view text, std::string_view characters) {
  return text.substr(std::min(text.find_first_not_of(characters), text.size()));
}

/// Removes `word` and the spaces before it from the start of `text`. Returns false if it is absent.
bool skip(std::string_view& text, std::string_view word) {
  text = without_leading(text, kSpaces);
  if (!text.starts_with(word)) return false;
  text.remove_prefix(word.size());
  return true;
}

/// Removes `"key": number,` from the start of `text`.
bool take_number(std::string_view& text, std::string_view key, double& number) {
  if (!skip(text, key) || !skip(text, ":")) return false;
  text = without_leading(text, kSpaces);
  const std::size_t length = text.size() - without_leading(text, "0123456789.").size();
  const char* const begin = std::to_address(text.begin());
  const auto [end, error] = std::from_chars(begin, begin + length, number);
  text.remove_prefix(static_cast<std::size_t>(end - begin));
  return error == std::errc() && skip(text, ",");
}

struct StepEntry {
  double time = 0;
  double step = 0;
};

/// Reads only the beginning of a whole line for a step, which has numbers for each rank after that.
std::optional<StepEntry> step_entry(std::string_view line) {
  if (!line.ends_with('}') || line.find('{', 1) != kNone) return std::nullopt;
  StepEntry entry;
  const bool is_step = skip(line, R"({"event":)") && skip(line, R"("step",)") &&
                       take_number(line, R"("time")", entry.time) &&
                       take_number(line, R"("step")", entry.step);
  return is_step ? std::optional(entry) : std::nullopt;
}

/// Returns where the second entry of a line begins. Earlier releases appended to a line that a
/// crash had cut off. The text cannot match inside a JSON string, where quotes are escaped.
std::size_t next_entry(std::string_view line) {
  for (std::size_t at = line.find('{', 1); at != kNone; at = line.find('{', at + 1)) {
    std::string_view rest = line.substr(at + 1);
    if (skip(rest, R"("event")") && skip(rest, ":")) return at;
  }
  return line.size();
}

/// Returns the object with which `text` begins, with "?" for bytes beyond ASCII and for surrogates.
/// The parser would refuse invalid ones, and a failed check must not be lost for its wording.
std::string plain_object(std::string_view text) {
  std::string object;
  bool is_in_string = false;
  int depth = 0;
  for (std::size_t at = 0; at < text.size(); ++at) {
    const char next = text[at];
    const std::string_view escape = text.substr(at, 3);
    if (is_in_string && (escape == "\\ud" || escape == "\\uD")) {
      object += '?';
      at += 5;
    } else if (is_in_string && next == '\\') {
      object += text.substr(at++, 2);
    } else {
      object += static_cast<unsigned char>(next) < 0x80 ? next : '?';
      if (next == '"') is_in_string = !is_in_string;
      if (!is_in_string && next == '{') ++depth;
      if (!is_in_string && next == '}' && --depth == 0) break;
    }
  }
  return object;
}

/// Returns the entry with which `piece` begins, or null.
Json entry_in(std::string_view piece) {
  Json entry = parse_json(piece);
  if (entry.is_null()) entry = parse_json(plain_object(piece));
  return entry.contains("event") ? entry : Json();
}

/// Whether `piece` may be what a crash or a full disk has left of an entry.
bool may_be_cut_entry(std::string_view piece) {
  constexpr std::string_view kStart = R"({"event")";
  piece = piece.substr(0, piece.find_last_not_of('\0') + 1);
  return piece.starts_with(kStart) || kStart.starts_with(piece);
}

/// Divides the entries into runs, as follow() in Python's _views/run_view.py does.
class Reader {
 public:
  void add_line(std::string_view line) {
    if (const auto step = checks_ ? step_entry(line) : std::nullopt) {
      add_step(*step);
      return;
    }
    while (!(line = without_leading(line, kPadding)).empty()) {
      const std::string_view piece = line.substr(0, next_entry(line));
      line.remove_prefix(piece.size());
      if (const Json entry = entry_in(piece); !entry.is_null()) {
        add(entry);
      } else if (!may_be_cut_entry(piece)) {
        has_other_text_ = true;
      }
    }
  }

  bool is_other_file() const { return !checks_ && has_other_text_; }
  std::optional<RunChecks> take_checks() { return std::move(checks_); }

 private:
  void add(const Json& entry) {
    const Json& event = field(entry, "event");
    try {
      if (event == "start") {
        start(entry);
        return;
      }
      if (!checks_ && event == "step") checks_.emplace();
      // After a rotation, the job repeats what a reader of the older part already has.
      const bool is_known = entry.contains("repeated") && checks_ && (is_whole_ || has_steps_);
      if (!is_known) waiting_.push_back(entry);
      if (!checks_) return;
      for (const Json& each : std::exchange(waiting_, {})) add_to_run(each);
    } catch (const MalformedEntry& error) {
      constexpr std::size_t kQuotedBytes = 80;
      throw MalformedEntry("byzccl has not written the entry " +
                           json_text(entry).substr(0, kQuotedBytes) + ": " + error.what());
    }
  }

  void start(const Json& entry) {
    waiting_.clear();
    const bool is_repeated = entry.contains("repeated");
    if (checks_ && is_repeated && began_ == field(entry, "time")) return;
    // A repeated start describes the steps before it, if those had none.
    if (!checks_ || (is_repeated && began_.is_null())) checks_.emplace();
    checks_->start(entry);
    began_ = field(entry, "time");
    is_whole_ = !is_repeated;
    has_steps_ = false;
  }

  void add_to_run(const Json& entry) {
    const Json& event = field(entry, "event");
    const Json& step = field(entry, "step");
    if (event == "step") {
      const Json& time = field(entry, "time");
      if (!step.is_number() || !time.is_number()) throw MalformedEntry("a value is no number");
      add_step({.time = time.get<double>(), .step = step.get<double>()});
    } else if (event != "alive" && event != "warning" && !step.is_null()) {
      // The step of a warning may predate a checkpoint, and must not count as a run's first.
      checks_->add(entry);
    }
  }

  void add_step(const StepEntry& entry) {
    checks_->add_step(entry.step, entry.time);
    has_steps_ = true;
  }

  std::optional<RunChecks> checks_;
  std::vector<Json> waiting_;  // the entries before the first step of a log that lacks its start
  Json began_;
  bool is_whole_ = false;  // The run did not begin in a file that was rotated away.
  bool has_steps_ = false;
  bool has_other_text_ = false;
};

}  // namespace log_lines
}  // namespace

std::optional<RunChecks> read_checks(const std::filesystem::path& log) {
  if (!std::filesystem::exists(log)) return std::nullopt;
  std::vector<std::filesystem::path> parts = rotated_parts(log);
  parts.push_back(log);
  log_lines::Reader reader;
  try {
    for (const std::filesystem::path& part : parts) {
      for_each_line(part, [&](std::string_view line) { reader.add_line(line); });
    }
  } catch (const MalformedEntry& error) {
    throw InvalidArgument(log.string() + " cannot be read: " + error.what());
  }
  if (reader.is_other_file()) {
    throw InvalidArgument(log.string() + " is no run log, which has one JSON object in each line");
  }
  return reader.take_checks();
}

}  // namespace byzccl::health
