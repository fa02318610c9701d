// SPDX-License-Identifier: MIT
#include "csrc/health/exclude_file.hpp"

#include <unistd.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cctype>
#include <optional>

#include "csrc/health/file.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

constexpr std::size_t kMostHosts = 1 << 18;
constexpr std::size_t kMostShownLetters = 78;

enum class Encoding : std::uint8_t { kUtf8, kUtf16Little, kUtf16Big };

/// Both conversions take each unit of UTF-16 for a character, which keeps names apart.
std::string utf8_of(std::string_view wide, Encoding encoding) {
  const std::size_t high = encoding == Encoding::kUtf16Big ? 0 : 1;
  std::string text;
  const auto add = [&](unsigned byte) { text += static_cast<char>(byte); };
  for (std::size_t i = 0; i + 1 < wide.size(); i += 2) {
    const unsigned unit = 256U * static_cast<unsigned char>(wide[i + high]) +
                          static_cast<unsigned char>(wide[i + 1 - high]);
    if (unit >= 0x800) add(0xE0 | unit >> 12);
    if (unit >= 0x80) add(unit >= 0x800 ? 0x80 | (unit >> 6 & 0x3F) : 0xC0 | unit >> 6);
    add(unit >= 0x80 ? 0x80 | (unit & 0x3F) : unit);
  }
  return text;
}

std::string encoded(const std::string& text, Encoding encoding) {
  if (encoding == Encoding::kUtf8) return text;
  std::string wide;
  for (std::size_t i = 0; i < text.size();) {
    unsigned unit = static_cast<unsigned char>(text[i++]);
    if (unit >= 0xC0) unit &= unit >= 0xE0 ? 0x0F : 0x1F;
    for (; i < text.size() && (text[i] & 0xC0) == 0x80; ++i) unit = unit << 6 | (text[i] & 0x3F);
    const char bytes[] = {static_cast<char>(unit), static_cast<char>(unit >> 8)};
    wide += bytes[encoding == Encoding::kUtf16Big ? 1 : 0];
    wide += bytes[encoding == Encoding::kUtf16Big ? 0 : 1];
  }
  return wide;
}

/// A shell's >> and releases before 0.8.0 append ASCII lines to a file of any encoding. Returns
/// where those begin in a file of UTF-16.
std::optional<std::size_t> find_appended(std::string_view content) {
  if (!content.ends_with('\n')) return std::nullopt;
  const auto is_visible = [&](std::size_t i) { return content[i] >= '!' && content[i] <= '~'; };
  for (std::size_t i = content.rfind('\0') + 1; i + 2 < content.size(); ++i) {
    if (is_visible(i) && is_visible(i + 1)) return i;
  }
  return std::nullopt;
}

/// Returns the text in UTF-8, and the encoding in which to append to it.
std::pair<std::string, Encoding> decoded(std::string_view content) {
  Encoding encoding = Encoding::kUtf8;
  if (content.starts_with("\xFF\xFE") || (content.size() > 1 && content[1] == '\0')) {
    encoding = Encoding::kUtf16Little;
  } else if (content.starts_with("\xFE\xFF") || content.starts_with('\0')) {
    encoding = Encoding::kUtf16Big;
  }
  if (encoding == Encoding::kUtf8) return {std::string(content), encoding};
  const std::optional<std::size_t> appended = find_appended(content);
  if (!appended) return {utf8_of(content, encoding), encoding};
  return {concat(utf8_of(content.substr(0, *appended), encoding), "\n", content.substr(*appended)),
          Encoding::kUtf8};
}

/// Replaces comments by nothing, and the separators beyond ASCII by spaces.
std::string simplified(std::string_view text) {
  constexpr std::string_view kSeparators[] = {"\u2018", "\u2019", "\u201c", "\u201d", "\ufeff",
                                              "\u00a0", "\u0085", "\u2002", "\u2003", "\u2009",
                                              "\u2028", "\u2029", "\u202f", "\u3000"};
  std::string plain;
  while (!text.empty()) {
    const auto* const separator =
        std::ranges::find_if(kSeparators, [&](auto each) { return text.starts_with(each); });
    if (text.front() == '#') {
      text.remove_prefix(std::min(text.find_first_of("\r\n"), text.size()));
    } else if (separator != std::end(kSeparators)) {
      plain += ' ';
      text.remove_prefix(separator->size());
    } else {
      plain += text.front() == '\r' ? '\n' : text.front();
      text.remove_prefix(1);
    }
  }
  return plain;
}

/// White space, commas, semicolons and quotes separate the entries, except within brackets.
std::vector<std::string> entries_in(const std::string& text) {
  std::vector<std::string> entries(1);
  for (std::size_t i = 0; i < text.size(); ++i) {
    const std::size_t end = text[i] == '[' ? text.find_first_of("[]\n", i + 1) : std::string::npos;
    if (end != std::string::npos && text[end] == ']') {
      entries.back() += text.substr(i, end + 1 - i);
      i = end;
    } else if (std::string_view(" \t\n\v\f,;\"'").find(text[i]) == std::string_view::npos) {
      entries.back() += text[i];
    } else {
      entries.emplace_back();
    }
  }
  std::erase(entries, "");
  return entries;
}

std::string digits_in(std::string_view text) {
  constexpr std::size_t kMostDigits = 18;
  text.remove_prefix(std::min(text.find_first_not_of(" \t"), text.size()));
  text = text.substr(0, text.find_last_not_of(" \t") + 1);
  BYZCCL_CHECK(!text.empty() && text.size() <= kMostDigits &&
                   text.find_first_not_of("0123456789") == std::string_view::npos,
               "a number is needed");
  return std::string(text);
}

/// Expands a list such as "01-03,07", which may give at most `most` numbers.
std::vector<std::string> numbers_in(std::string_view list, std::size_t most) {
  std::vector<std::string> numbers;
  for (std::size_t start = 0; start <= list.size();) {
    const std::string_view span = list.substr(start, list.find(',', start) - start);
    start += span.size() + 1;
    const std::size_t dash = span.find('-');
    const std::string first = digits_in(span.substr(0, dash));
    const std::size_t low = std::stoull(first);
    const std::size_t high = std::stoull(digits_in(span.substr(dash + 1)));
    BYZCCL_CHECK(low <= high && numbers.size() + high - low <= most, "the range is invalid");
    for (std::size_t number = low; number <= high; ++number) {
      const std::string text = std::to_string(number);
      numbers.push_back(std::string(std::max(first.size(), text.size()) - text.size(), '0') + text);
    }
  }
  return numbers;
}

/// Expands a host list of Slurm, such as rack[1-2]-node[01-03,07]. @throws InvalidArgument
std::vector<std::string> expanded(std::string_view entry) {
  std::vector<std::string> hosts(1);
  while (!entry.empty()) {
    const std::size_t end = entry.find_first_of("[]", 1);
    std::vector<std::string> endings{std::string(entry.substr(0, end))};
    if (entry.front() == '[' || entry.front() == ']') {
      BYZCCL_CHECK(entry.front() == '[' && end < entry.size() && entry[end] == ']', "unbalanced");
      endings = numbers_in(entry.substr(1, end - 1), kMostHosts / hosts.size());
      entry.remove_prefix(end + 1);
    } else {
      entry.remove_prefix(endings.front().size());
    }
    for (const std::string& host : std::exchange(hosts, {})) {
      for (const std::string& ending : endings) hosts.push_back(host + ending);
    }
  }
  return hosts;
}

/// Returns the entry in quotes, printable and of a limited length.
std::string shown(const std::string& entry) {
  const std::string text = json_text(entry.substr(0, kMostShownLetters));
  return "'" + text.substr(1, text.size() - 2) + (entry.size() > kMostShownLetters ? "...'" : "'");
}

}  // namespace

bool is_host_name(std::string_view text) {
  // In UTF-8, the bytes from C3 to DF begin the letters of alphabets, and E3 to ED those of Asia.
  for (std::size_t i = 0; i < text.size(); ++i) {
    const auto byte = static_cast<unsigned char>(text[i]);
    if (byte >= 0xC3 && byte <= 0xED && byte != 0xE2) {
      for (int rest = byte >= 0xE0 ? 2 : 1; rest > 0; --rest) {
        ++i;
        if (i == text.size() || (text[i] & 0xC0) != 0x80) return false;
      }
      continue;
    }
    const bool is_word = byte < 0x80 && (std::isalnum(byte) != 0 || byte == '_');
    const bool is_mark = i > 0 && std::string_view(".:@+-").find(text[i]) != std::string_view::npos;
    if (!is_word && !is_mark) return false;
  }
  return !text.empty();
}

HostList hosts_in(std::string_view content) {
  HostList list;
  for (const std::string& entry : entries_in(simplified(decoded(content).first))) {
    std::vector<std::string> hosts{entry};
    try {
      hosts = expanded(entry);
    } catch (const InvalidArgument&) {  // It is then no host name either.
    }
    list.hosts.insert(hosts.begin(), hosts.end());
    if (!is_host_name(hosts.front())) list.invalid.push_back(entry);
  }
  return list;
}

std::set<std::string> ExcludeFile::hosts(std::vector<Warning>& warnings) const {
  namespace fs = std::filesystem;
  const auto warn = [&](const char* code, const char* name, const std::string& value) {
    warnings.push_back(make_warning(code, {{"path", path_.string()}, {name, value}}));
  };
  try {
    fs::path nearest = fs::absolute(path_);
    while (!fs::exists(nearest)) nearest = nearest.parent_path();
    if (::access(nearest.c_str(), W_OK) != 0 || fs::is_directory(nearest) == fs::exists(path_))
      warn("exclude-file-unusable", "problem", "written");
    if (!fs::is_regular_file(path_)) return {};
    HostList list = hosts_in(File(path_, File::Mode::kRead).read_from(0));
    if (!list.invalid.empty()) warn("host-list-invalid", "entry", shown(list.invalid.front()));
    return std::move(list.hosts);
  } catch (const fs::filesystem_error& error) {
    warn("exclude-file-unusable", "problem", "read: " + error_text(error));
    return {};
  }
}

void ExcludeFile::flush(std::vector<Warning>& warnings) {
  try {
    append();
    pending_.clear();
    has_warned_ = false;
  } catch (const std::filesystem::filesystem_error& error) {
    if (std::exchange(has_warned_, true)) return;
    warnings.push_back(
        make_warning("host-not-listed", {{"hosts", join({pending_.begin(), pending_.end()}, ", ")},
                                         {"path", path_.string()},
                                         {"error", error_text(error)}}));
  }
}

void ExcludeFile::append() const {
  std::filesystem::create_directories(std::filesystem::absolute(path_).parent_path());
  File file(path_, File::Mode::kReadAndAppend);
  const std::string content = file.read_from(0);
  const auto [text, encoding] = decoded(content);
  const std::set<std::string> listed = hosts_in(content).hosts;
  std::string lines;
  for (const std::string& host : pending_) {
    if (!listed.contains(host)) lines += host + "\n";
  }
  if (lines.empty()) return;
  if (!text.empty() && !text.ends_with('\n') && !text.ends_with('\r')) lines.insert(0, "\n");
  lines = encoded(lines, encoding);
  if (file.write_some(lines) == lines.size()) return;
  file.truncate(std::ssize(content));  // A part of "node-17" may be the name of a healthy node.
  throw std::filesystem::filesystem_error("", std::make_error_code(std::errc::no_space_on_device));
}

}  // namespace byzccl::health
