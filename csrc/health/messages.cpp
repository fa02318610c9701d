// SPDX-License-Identifier: MIT
#include "csrc/health/messages.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <byzccl/error.hpp>
#include <charconv>
#include <map>

namespace byzccl::health {
namespace {

/// Unicode's controls, format characters, separators other than the space, and private letters.
constexpr auto kUnprintable = std::to_array<std::pair<char32_t, char32_t>>(
    {{0x0, 0x1F},        {0x7F, 0xA0},       {0xAD, 0xAD},       {0x600, 0x605},
     {0x61C, 0x61C},     {0x6DD, 0x6DD},     {0x70F, 0x70F},     {0x890, 0x891},
     {0x8E2, 0x8E2},     {0x1680, 0x1680},   {0x180E, 0x180E},   {0x2000, 0x200F},
     {0x2028, 0x202F},   {0x205F, 0x206F},   {0x3000, 0x3000},   {0xE000, 0xF8FF},
     {0xFEFF, 0xFEFF},   {0xFFF0, 0xFFFB},   {0xFFFE, 0xFFFF},   {0x110BD, 0x110BD},
     {0x110CD, 0x110CD}, {0x13430, 0x1343F}, {0x1BCA0, 0x1BCA3}, {0x1D173, 0x1D17A},
     {0xE0000, 0xE00FF}, {0xF0000, 0x10FFFF}});

/// `format` is empty, or such as ".2g" or ".1f".
std::string value_text(const Json& value, std::string_view format) {
  if (value.is_string()) return printable(value.get<std::string>());
  if (format.size() != 3) return json_text(value);
  std::array<char, 400> text{};
  const auto style = format[2] == 'g' ? std::chars_format::general : std::chars_format::fixed;
  const auto end =
      std::to_chars(text.data(), &text.back(), value.get<double>(), style, format[1] - '0');
  return {text.data(), end.ptr};
}

std::string filled(std::string_view text, const Json& values) {
  std::string result;
  for (auto open = text.find('{'); open != std::string_view::npos; open = text.find('{')) {
    const std::string_view place = text.substr(open + 1, text.find('}') - open - 1);
    const std::string_view name = place.substr(0, place.find(':'));
    const Json& value = field(values, name);
    BYZCCL_CHECK(!value.is_null(), "a message needs the value ", name);
    result += text.substr(0, open);
    result += value_text(value, place.substr(std::min(name.size() + 1, place.size())));
    text.remove_prefix(open + place.size() + 2);
  }
  return result.append(text);
}

const std::string& chosen(const Wording& wording, const Json& values) {
  if (wording.cases.empty()) return wording.text;
  const Json& given = field(values, "case");
  const std::string name = given.is_null() ? "" : given.get<std::string>();
  const auto found = std::ranges::find(wording.cases, name, &Wording::Cases::value_type::first);
  BYZCCL_CHECK(found != wording.cases.end(), "a message has no case \"", name, "\"");
  return found->second;
}

std::string said_with(const std::string& seen, const Message& message, const Json& values,
                      Language language) {
  std::string said = seen + ".";
  if (const std::string& action = chosen(message.action, values); !action.empty())
    said += " Action taken: " + filled(in_language(action, language), values) + ".";
  if (const std::string& advice = chosen(message.advice, values); !advice.empty())
    said += " What to do: " + filled(in_language(advice, language), values) + ".";
  return said;
}

}  // namespace

bool is_due(Repeat repeat, std::int64_t count) {
  while (repeat == Repeat::kTenfold && count > 0 && count % 10 == 0) count /= 10;
  return repeat == Repeat::kAlways || count == 1;
}

const Message* find_message(std::string_view code) {
  // Other threads may warn while the process exits, so this is never destroyed.
  static const auto& by_code = *[] {
    auto* const index = new std::map<std::string_view, const Message*>;
    for (const Section& section : message_table()) {
      for (const Message& message : section.messages) index->emplace(message.code, &message);
    }
    return index;
  }();
  const auto found = by_code.find(code);
  return found == by_code.end() ? nullptr : found->second;
}

const Message& message_of(std::string_view code) {
  const Message* const message = find_message(code);
  BYZCCL_CHECK(message != nullptr, "no message has the code ", code);
  return *message;
}

std::string printable(std::string_view text, std::size_t most_letters) {
  const auto continues = [](char byte) { return (byte & 0xC0) == 0x80; };
  std::string shown;
  for (std::size_t count = 0; count < most_letters && !text.empty(); ++count) {
    const auto first = static_cast<unsigned char>(text.front());
    const int ones = std::countl_one(first);
    std::string_view bytes = text.substr(0, std::max(1, ones));
    char32_t letter = first & (0x7FU >> ones);
    for (const char byte : bytes.substr(1)) letter = letter << 6 | (byte & 0x3F);
    // A path need not be UTF-8. Such a byte must not hide those after it.
    if (std::ssize(bytes) != ones || ones == 1 ||
        !std::ranges::all_of(bytes.substr(1), continues)) {
      bytes = bytes.substr(0, 1);
      letter = first;
    }
    const bool is_hidden = std::ranges::any_of(kUnprintable, [letter](const auto& range) {
      return range.first <= letter && letter <= range.second;
    });
    shown += is_hidden ? "?" : bytes;
    text.remove_prefix(bytes.size());
  }
  return shown;
}

std::string in_language(std::string_view text, Language language) {
  std::string result;
  for (auto open = text.find("[["); open != std::string_view::npos; open = text.find("[[")) {
    const std::size_t bar = text.find('|', open), close = text.find("]]", open);
    result += text.substr(0, open);
    result += language == Language::kPython ? text.substr(open + 2, bar - open - 2)
                                            : text.substr(bar + 1, close - bar - 1);
    text.remove_prefix(close + 2);
  }
  return result.append(text);
}

Warning make_warning(std::string_view code, const Json& values, std::optional<std::int64_t> step,
                     std::vector<int> job_ranks, Language language) {
  const Message& message = message_of(code);
  const std::string seen = filled(in_language(message.seen, language), values);
  return {message.code, seen, std::move(job_ranks), step,
          said_with(seen, message, values, language)};
}

Warning with_advice(Warning warning, Language language) {
  warning.seen = printable(warning.seen);
  warning.said = said_with(warning.seen, message_of(warning.code), {}, language);
  std::ranges::sort(warning.job_ranks);
  const auto repeated = std::ranges::unique(warning.job_ranks);
  warning.job_ranks.erase(repeated.begin(), repeated.end());
  return warning;
}

std::string join(const std::vector<std::string>& texts, std::string_view between) {
  std::string all;
  for (const std::string& text : texts) {
    if (&text != texts.data()) all += between;
    all += text;
  }
  return all;
}

}  // namespace byzccl::health
