// SPDX-License-Identifier: MIT
#include "csrc/health/messages.hpp"

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <charconv>
#include <map>
#include <ranges>

#include "csrc/base/printable.hpp"

namespace byzccl::health {
namespace {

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
  return texts | std::views::join_with(between) | std::ranges::to<std::string>();
}

}  // namespace byzccl::health
