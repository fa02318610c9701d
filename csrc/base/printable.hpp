// SPDX-License-Identifier: MIT
// Sanitizes text from other ranks and from files. It is shown to users, and passes through bindings
// that accept only valid UTF-8.

#pragma once

#include <algorithm>
#include <cstddef>
#include <cwchar>
#include <locale>
#include <string>
#include <string_view>
#include <utility>

namespace byzccl {

/// Returns the first character of `text` and its length in bytes, which is 0 if it is invalid.
inline std::pair<char32_t, std::size_t> first_character(std::string_view text) {
  // This facet converts from UTF-8 in every locale.
  static const auto& utf8 =
      std::use_facet<std::codecvt<char32_t, char, std::mbstate_t>>(std::locale::classic());
  std::mbstate_t state{};
  char32_t code = 0;
  const char* read = text.data();
  char32_t* written = &code;
  utf8.in(state, text.data(), text.data() + text.size(), read, &code, &code + 1, written);
  const bool is_surrogate = code >= 0xD800 && code <= 0xDFFF;  // Older libraries accept those.
  return {code, written == &code || is_surrogate ? 0 : read - text.data()};
}

/// Whether `bytes` are valid UTF-8 without a zero byte, of which text in UTF-16 has many.
inline bool is_utf8_text(std::string_view bytes) {
  while (!bytes.empty()) {
    const auto [code, length] = first_character(bytes);
    if (length == 0 || code == 0) return false;
    bytes.remove_prefix(length);
  }
  return true;
}

/// Returns at most `most` characters of `text`, as valid UTF-8 that prints as one line. A line
/// break, a tab or a byte order mark becomes a space. An invalid byte becomes '?', and so does any
/// other character that could forge or hide the text of a log.
inline std::string printable(std::string_view text, std::size_t most = std::string_view::npos) {
  constexpr std::u32string_view kBlank = U"\t\n\r\xFEFF";
  // These are Unicode's controls, format characters, other separators and private characters.
  // std::format knows them too, but needs a newer libstdc++ than a manylinux wheel may ask for.
  constexpr std::pair<char32_t, char32_t> kHidden[] = {
      {0x0, 0x1F},        {0x7F, 0xA0},       {0xAD, 0xAD},       {0x600, 0x605},
      {0x61C, 0x61C},     {0x6DD, 0x6DD},     {0x70F, 0x70F},     {0x890, 0x891},
      {0x8E2, 0x8E2},     {0x1680, 0x1680},   {0x180E, 0x180E},   {0x2000, 0x200F},
      {0x2028, 0x202F},   {0x205F, 0x206F},   {0x3000, 0x3000},   {0xE000, 0xF8FF},
      {0xFFF0, 0xFFFB},   {0xFFFE, 0xFFFF},   {0x110BD, 0x110BD}, {0x110CD, 0x110CD},
      {0x13430, 0x1343F}, {0x1BCA0, 0x1BCA3}, {0x1D173, 0x1D17A}, {0xE0000, 0xE00FF},
      {0xF0000, 0x10FFFF}};
  std::string shown;
  for (std::size_t count = 0; count < most && !text.empty(); ++count) {
    const auto [code, length] = first_character(text);
    const auto has_code = [code = code](const auto& x) {
      return x.first <= code && code <= x.second;
    };
    if (length > 0 && kBlank.find(code) != std::u32string_view::npos) {
      shown += ' ';
    } else {
      shown += length == 0 || std::ranges::any_of(kHidden, has_code) ? "?" : text.substr(0, length);
    }
    text.remove_prefix(std::max<std::size_t>(length, 1));
  }
  return shown;
}

}  // namespace byzccl
