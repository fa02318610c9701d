// SPDX-License-Identifier: MIT
#include "csrc/path/fused_table.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <charconv>
#include <ranges>
#include <tuple>

#include "csrc/base/printable.hpp"

namespace byzccl {
namespace {

using Line = FusedTable::Line;

constexpr std::size_t kMaxTableBytes = std::size_t{1} << 16;

auto key_of(const Line& line) { return std::tuple(line.ranks, line.algorithm); }

bool is_before(const Line& a, const Line& b) {
  return std::tuple(key_of(a), a.bytes) < std::tuple(key_of(b), b.bytes);
}

std::vector<std::string_view> words_of(std::string_view line) {
  std::vector<std::string_view> words;
  for (const auto word : std::views::split(line.substr(0, line.find('#')), ' ')) {
    if (!word.empty()) words.emplace_back(word);
  }
  return words;
}

/// Quotes a word for an error message, truncated and with printable characters only.
std::string quoted(std::string_view word) {
  std::string text(word.substr(0, 40));
  std::replace_if(text.begin(), text.end(), [](char c) { return c < ' ' || c > '~'; }, '?');
  return concat("\"", text, word.size() > 40 ? ".." : "", "\"");
}

template <class Number>
Number parse_number(std::string_view word, std::string_view what, Number min, Number max) {
  Number number{};
  const auto [end, error] = std::from_chars(word.data(), word.data() + word.size(), number);
  BYZCCL_CHECK(
      error == std::errc() && end == word.data() + word.size() && number >= min && number <= max,
      what, " must be a number from ", min, " to ", max, ", got ", quoted(word));
  return number;
}

FusedPath parse_path(std::string_view word) {
  for (const FusedPath path : {FusedPath::kMessages, FusedPath::kOneShot, FusedPath::kKernel}) {
    if (word == to_text(path)) return path;
  }
  throw InvalidArgument(concat("a path is messages, one-shot or kernel, got ", quoted(word)));
}

Line parse_line(const std::vector<std::string_view>& words) {
  BYZCCL_CHECK(words.size() == 4, "a line has ranks, algorithm, bytes and path, got ", words.size(),
               words.size() == 1 ? " word" : " words");
  const Line line{parse_number(words[0], "ranks", 1, kMaxVectors), parse_algorithm(words[1]),
                  parse_number(words[2], "bytes", std::int64_t{0}, std::int64_t{1} << 60),
                  parse_path(words[3])};
  BYZCCL_CHECK(line.algorithm != Algorithm::kRing || line.path != FusedPath::kOneShot,
               "a ring has no path one-shot");
  BYZCCL_CHECK(line.algorithm != Algorithm::kSketched, "the algorithm sketched has no fused path");
  return line;
}

}  // namespace

FusedTable FusedTable::parse(std::string_view text, std::string_view name) {
  BYZCCL_CHECK(text.size() <= kMaxTableBytes, name, " has at most ", kMaxTableBytes, " bytes, got ",
               text.size());
  FusedTable table;
  for (std::size_t begin = 0; begin < text.size();) {
    const std::string_view before = text.substr(0, begin);
    const std::size_t end = std::min(text.find_first_of("\r\n", begin), text.size());
    const std::string line = printable(text.substr(begin, end - begin));
    const std::vector<std::string_view> words = words_of(line);
    begin = end + 1;
    if (words.empty()) continue;
    try {
      table.add(parse_line(words));
    } catch (const InvalidArgument& error) {
      const auto number = 1 + std::ranges::count(before, '\n');
      throw InvalidArgument(concat(name, ", line ", number, ": ", error.what()));
    }
  }
  return table;
}

void FusedTable::add(const Line& line) {
  const auto behind = std::upper_bound(lines_.begin(), lines_.end(), line, is_before);
  const bool is_first = behind == lines_.begin() || key_of(behind[-1]) != key_of(line);
  BYZCCL_CHECK(!is_first || line.bytes == 0, "the first line for ", line.ranks, " ranks and ",
               to_text(line.algorithm), " begins at 0 bytes, got ", line.bytes);
  const bool is_last = behind == lines_.end() || key_of(*behind) != key_of(line);
  BYZCCL_CHECK(is_first || (is_last && behind[-1].bytes < line.bytes), "bytes must ascend, got ",
               line.bytes, " after ", is_last ? behind[-1].bytes : behind->bytes);
  lines_.insert(behind, line);
}

FusedPath FusedTable::at(int ranks, Algorithm algorithm, std::int64_t bytes) const {
  const Line wanted{ranks, algorithm, bytes};
  const auto behind = std::upper_bound(lines_.begin(), lines_.end(), wanted, is_before);
  if (behind != lines_.begin() && key_of(behind[-1]) == key_of(wanted)) return behind[-1].path;
  return algorithm == Algorithm::kRing ? FusedPath::kKernel : FusedPath::kOneShot;
}

void FusedTable::replace(const std::vector<Line>& lines) {
  std::erase_if(lines_, [&](const Line& old) {
    return std::any_of(lines.begin(), lines.end(),
                       [&](const Line& line) { return key_of(line) == key_of(old); });
  });
  for (const Line& line : lines) add(line);
}

std::string FusedTable::text() const {
  std::string text = "# ranks algorithm bytes path\n";
  for (const Line& line : lines_) {
    text += concat(line.ranks, " ", to_text(line.algorithm), " ", line.bytes, " ",
                   to_text(line.path), "\n");
  }
  return text;
}

std::vector<int> FusedTable::ranks() const {
  std::vector<int> ranks;
  for (const Line& line : lines_) {
    if (ranks.empty() || ranks.back() != line.ranks) ranks.push_back(line.ranks);
  }
  return ranks;
}

}  // namespace byzccl
