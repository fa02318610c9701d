// SPDX-License-Identifier: MIT
// Parses Slurm's host lists, as its variables and the exclude file have them.

#pragma once

#include <algorithm>
#include <cstddef>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace byzccl {

constexpr std::size_t kMostHosts = 1 << 18;
constexpr std::size_t kMostHostLetters = 255;  ///< of a host, as in DNS

/// White space, commas, semicolons and quotes separate the entries, except within brackets.
inline std::vector<std::string_view> host_list_entries(std::string_view line) {
  std::vector<std::string_view> entries;
  for (std::size_t i = 0, start = 0; i <= line.size(); ++i) {
    if (i == line.size() || std::string_view(" \t\v\f,;\"'").contains(line[i])) {
      if (i > start) entries.push_back(line.substr(start, i - start));
      start = i + 1;
    } else if (line[i] == '[') {
      const std::size_t end = line.find_first_of("[]", i + 1);
      if (end != std::string_view::npos && line[end] == ']') i = end;
    }
  }
  return entries;
}

/// A host list of Slurm, such as rack[1-2]-node[01-03,07]. It is measured before it is expanded.
class HostPattern {
 public:
  /// An entry that is malformed or too large stands for its own text.
  explicit HostPattern(std::string_view entry) : is_valid_(parse(entry)) {
    if (is_valid_) return;
    parts_ = {{.text = entry}};
    count_ = 1;
  }

  bool is_valid() const { return is_valid_; }
  std::size_t count() const { return count_; }

  std::vector<std::string> hosts() const {
    std::vector<std::string> hosts(1);
    for (const Part& part : parts_) {
      for (std::string& host : hosts) host += part.text;
      if (part.ranges.empty()) continue;
      for (const std::string& host : std::exchange(hosts, {})) {
        for (const Range& range : part.ranges) {
          for (std::size_t number = range.low; number <= range.high; ++number) {
            const std::string digits = std::to_string(number);
            hosts.emplace_back(host)
                .append(std::max(range.width, digits.size()) - digits.size(), '0')
                .append(digits);
          }
        }
      }
    }
    return hosts;
  }

 private:
  struct Range {
    std::size_t low, high, width;
  };
  /// A text, and the brackets after it.
  struct Part {
    std::string_view text;
    std::vector<Range> ranges = {};
  };

  /// Returns an empty text unless `text` is a number.
  static std::string digits_in(std::string_view text) {
    constexpr std::size_t kMostDigits = 18;
    text.remove_prefix(std::min(text.find_first_not_of(" \t"), text.size()));
    text = text.substr(0, text.find_last_not_of(" \t") + 1);
    const bool is_number = text.size() <= kMostDigits &&
                           text.find_first_not_of("0123456789") == std::string_view::npos;
    return std::string(is_number ? text : "");
  }

  bool parse(std::string_view entry) {
    while (!entry.empty() && letters_ <= kMostHostLetters) {
      const std::size_t open = entry.find_first_of("[]");
      letters_ += parts_.emplace_back(Part{.text = entry.substr(0, open)}).text.size();
      if (open == std::string_view::npos) break;
      const std::size_t close = entry.find(']', open);
      if (entry[open] != '[' || close == std::string_view::npos) return false;
      if (!parse_ranges(entry.substr(open + 1, close - open - 1))) return false;
      entry.remove_prefix(close + 1);
    }
    return letters_ <= kMostHostLetters;
  }

  /// Takes a list such as "01-03,07".
  bool parse_ranges(std::string_view list) {
    std::size_t numbers = 0, widest = 0;
    for (std::size_t start = 0; start <= list.size();) {
      const std::string_view span = list.substr(start, list.find(',', start) - start);
      start += span.size() + 1;
      const std::size_t dash = span.find('-');
      const std::string low = digits_in(span.substr(0, dash));
      const std::string high = digits_in(span.substr(dash + 1));
      if (low.empty() || high.empty()) return false;
      const Range range{std::stoull(low), std::stoull(high), low.size()};
      numbers += range.high - range.low + 1;
      if (range.low > range.high || numbers > kMostHosts / count_) return false;
      widest = std::max({widest, low.size(), high.size()});
      parts_.back().ranges.push_back(range);
    }
    count_ *= numbers;
    letters_ += widest;
    return true;
  }

  std::vector<Part> parts_;
  std::size_t count_ = 1;
  std::size_t letters_ = 0;
  bool is_valid_;  ///< last, because parse() fills the others
};

}  // namespace byzccl
