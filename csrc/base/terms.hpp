// SPDX-License-Identifier: MIT
// The grammar that rules, pre-aggregations and attacks share:
//
//     text := term { "+" term }
//     term := name [ "(" [ argument { "," argument } ] ")" ]
//     argument := name "=" value
//
// Spaces and tabs between tokens are ignored.

#pragma once

#include <byzccl/error.hpp>
#include <charconv>
#include <cmath>
#include <cstdint>
#include <string>
#include <string_view>
#include <system_error>
#include <type_traits>
#include <vector>

namespace byzccl {

/// Every meaningful text is shorter. The limit keeps error messages that quote the text short.
constexpr std::size_t kMaxLetters = 400;

/// @throws InvalidArgument
inline void check_length(std::string_view text, std::string_view of) {
  BYZCCL_CHECK(text.size() <= kMaxLetters, "the text of ", of, " has at most ", kMaxLetters,
               " characters, got ", text.size());
}

struct Argument {
  std::string_view name;
  std::string_view value;
};

/// One rule, pre-aggregation or attack, as it was written.
struct Term {
  std::string_view name;
  std::vector<Argument> arguments;  ///< with distinct names
};

/// How error messages refer to a kind of text and to its parts.
struct TextKind {
  std::string_view whole;  ///< "a rule"
  std::string_view term;   ///< "a rule", or "a step" for pre-aggregations
  std::string_view value;  ///< "a number"
  bool is_sum = true;      ///< whether the text may have several terms
};

/// Whether `text` is a letter, followed by letters, digits, underscores and hyphens.
bool is_name(std::string_view text);

/// Returns the terms of `text`, at least one, as views into it.
/// @throws InvalidArgument if the text is malformed or longer than 400 characters
std::vector<Term> read_terms(std::string_view text, const TextKind& kind);

/// Parses an argument of the term `owner` as std::int64_t or a finite double.
/// @throws InvalidArgument
template <class T>
T read_number(std::string_view owner, const Argument& argument) {
  const std::string_view text = argument.value;
  T value{};
  const auto [stop, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  BYZCCL_CHECK(error != std::errc::result_out_of_range, owner, ": ", argument.name, " = ", text,
               " is out of range");
  BYZCCL_CHECK(error == std::errc{} && stop == text.data() + text.size() &&
                   std::isfinite(static_cast<double>(value)),
               owner, ": ", argument.name, " must be ",
               std::is_integral_v<T> ? "an integer" : "a finite number", ", got \"", text, "\"");
  return value;
}

/// The shortest text that parses back to the same value.
std::string value_text(double value);
inline std::string value_text(std::int64_t value) { return std::to_string(value); }

/// Writes a term, one argument after the other.
class TermWriter {
 public:
  explicit TermWriter(std::string_view name) : text_(name) {}

  void add(std::string_view name, std::string_view value);
  std::string text() const { return text_ + (has_arguments_ ? ")" : ""); }

 private:
  std::string text_;
  bool has_arguments_ = false;
};

/// The names of `items`, for error messages.
template <class Items>
std::string names_of(const Items& items) {
  std::string names;
  for (const auto& item : items) names += concat(names.empty() ? "" : ", ", item.name);
  return names.empty() ? "none" : names;
}

/// Returns the parameter called `name`.
/// @throws InvalidArgument if the term `owner` has no such entry in `parameters`
template <class Parameters>
const auto& parameter_named(std::string_view name, std::string_view owner,
                            const Parameters& parameters) {
  for (const auto& parameter : parameters) {
    if (parameter.name == name) return parameter;
  }
  throw_invalid_argument(
      concat(owner, " has no parameter \"", name, "\"; it has ", names_of(parameters)));
}

}  // namespace byzccl
