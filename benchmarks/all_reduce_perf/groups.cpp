// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/groups.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cctype>
#include <charconv>
#include <cstdlib>
#include <string>
#include <string_view>
#include <utility>

namespace byzccl::bench {
namespace {

/// Returns a variable's value in lower case and without spaces.
std::string compact_value(const char* variable) {
  const char* const set = std::getenv(variable);
  std::string text;
  for (const unsigned char c : std::string_view(set != nullptr ? set : "")) {
    if (std::isspace(c) == 0) text += static_cast<char>(std::tolower(c));
  }
  return text;
}

/// Returns -1 unless `text` is a number. The prefixes 0x and 0b override `base`.
int parse_operand(std::string_view text, int base) {
  if (text.starts_with("0x") || (text.starts_with("0b") && base != 16)) {
    base = text[1] == 'x' ? 16 : 2;
    text.remove_prefix(2);
  }
  int number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number, base);
  return error == std::errc() && end == text.data() + text.size() ? number : -1;
}

struct Split {
  char operation = '&';
  int operand = 0;

  int group_of(int process) const {
    if (operation == '&') return process & operand;
    if (operation == '|') return process | operand;
    return operation == '%' ? process % operand : process / operand;
  }
};

Split read_split() {
  if (const std::string mask = compact_value("NCCL_TESTS_SPLIT_MASK"); !mask.empty()) {
    const int operand = parse_operand(mask, 16);
    BYZCCL_CHECK(operand >= 0, "NCCL_TESTS_SPLIT_MASK must be hexadecimal, got \"", mask, "\"");
    return {'&', operand};
  }
  const std::string text = compact_value("NCCL_TESTS_SPLIT");
  if (text.empty()) return {};
  const std::pair<std::string_view, char> operations[] = {
      {"and", '&'}, {"or", '|'}, {"mod", '%'}, {"div", '/'}};
  for (const auto& [name, symbol] : operations) {
    if (text[0] != symbol && !text.starts_with(name)) continue;
    const int operand = parse_operand(text.substr(text[0] == symbol ? 1 : name.size()), 10);
    const bool divides = symbol == '%' || symbol == '/';
    if (operand >= (divides ? 1 : 0)) return {symbol, operand};
  }
  throw InvalidArgument(concat(
      "NCCL_TESTS_SPLIT must be AND, OR, MOD or DIV with a valid operand, got \"", text, "\""));
}

}  // namespace

std::vector<int> groups_of_processes(int processes) {
  const Split split = read_split();
  std::vector<int> groups;
  groups.reserve(processes);
  for (int process = 0; process < processes; ++process) groups.push_back(split.group_of(process));
  const auto size = std::ranges::count(groups, groups.front());
  for (const int group : groups) {
    BYZCCL_CHECK(std::ranges::count(groups, group) == size, "NCCL_TESTS_SPLIT or its mask divides ",
                 processes,
                 " processes into groups of different sizes, which need different rules");
  }
  return groups;
}

}  // namespace byzccl::bench
