// SPDX-License-Identifier: MIT
#include "csrc/health/exclude_file.hpp"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <cctype>
#include <map>
#include <optional>

#include "csrc/health/file.hpp"
#include "csrc/health/messages.hpp"
#include "csrc/base/host_list.hpp"

namespace byzccl::health {
namespace {

constexpr std::size_t kMostShownLetters = 78;
constexpr std::size_t kMostWarnings = 8;  ///< of one kind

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

/// Calls `visit` with the entries of each line of `text`.
void for_each_line(std::string_view text, const auto& visit) {
  for (std::size_t start = 0; start < text.size();) {
    const std::string_view line = text.substr(start, text.find('\n', start) - start);
    start += line.size() + 1;
    visit(host_list_entries(line));
  }
}

/// Returns the entry in quotes, printable and of a limited length.
std::string shown(const std::string& entry) {
  const std::string text = json_text(entry.substr(0, kMostShownLetters));
  return "'" + text.substr(1, text.size() - 2) + (entry.size() > kMostShownLetters ? "...'" : "'");
}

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
  return !text.empty() && !text.ends_with(':');
}

/// Returns the names that a job heeds. @throws InvalidArgument
std::set<std::string> names_in(std::string_view content) {
  HostList list = hosts_in(content);
  list.hosts.merge(list.doubtful);
  return std::move(list.hosts);
}

/// Whether a line with this name is read as that host alone, whichever encoding a file has.
bool reads_back(const std::string& host) {
  if (host.size() > kMostHostLetters || host.find('[') != std::string::npos) return false;
  return std::ranges::all_of(
      std::array{Encoding::kUtf8, Encoding::kUtf16Little}, [&](Encoding encoding) {
        return names_in(encoded("\ufeff" + host + "\n", encoding)) == std::set{host};
      });
}

std::string lower_case(std::string text) {
  for (char& each : text) {
    if (each >= 'A' && each <= 'Z') each += 'a' - 'A';
  }
  return text;
}

/// Returns the entry that differs from `host` only in its case, or by what follows a dot or a colon
/// in one of them. The keys of `entries` are in lower case.
const std::string* nearly(const std::string& host,
                          const std::map<std::string, const std::string*>& entries) {
  const std::string name = lower_case(host);
  for (const std::string& same : {name, name.substr(0, name.find_first_of(".:"))}) {
    if (const auto found = entries.find(same); found != entries.end()) return found->second;
  }
  for (const std::string& start : {name + ".", name + ":"}) {
    const auto found = entries.lower_bound(start);
    if (found != entries.end() && found->first.starts_with(start)) return found->second;
  }
  return nullptr;
}

/// One byte beyond the limit is enough for a refusal.
std::string content_of(const File& file) { return file.read_from(0, kMostExcludeFileBytes + 1); }

}  // namespace

HostList hosts_in(std::string_view content) {
  BYZCCL_CHECK(content.size() <= kMostExcludeFileBytes, "it has more than ", kMostExcludeFileBytes,
               " bytes");
  const std::string text = simplified(decoded(content).first);
  std::size_t count = 0;
  for_each_line(text, [&](const std::vector<std::string_view>& entries) {
    for (const std::string_view entry : entries) count += HostPattern(entry).count();
  });
  BYZCCL_CHECK(count <= kMostHosts, "it has more than ", kMostHosts, " hosts");
  HostList list;
  for_each_line(text, [&](const std::vector<std::string_view>& entries) {
    bool is_prose = false;  // as in "node-3: ECC errors"
    for (const std::string_view entry : entries) {
      const HostPattern pattern(entry);
      const std::vector<std::string> hosts = pattern.hosts();
      const bool is_valid = !is_prose && pattern.is_valid() && is_host_name(hosts.front());
      (is_valid ? list.hosts : list.doubtful).insert(hosts.begin(), hosts.end());
      if (!is_valid) (is_prose ? list.invalid.back() += ' ' : list.invalid.emplace_back()) += entry;
      is_prose = is_prose || entry.ends_with(':');
    }
  });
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
    HostList list = hosts_in(content_of(File(path_, File::Mode::kRead)));
    list.invalid.resize(std::min(list.invalid.size(), kMostWarnings));
    for (const std::string& entry : list.invalid) warn("host-list-invalid", "entry", shown(entry));
    list.hosts.merge(list.doubtful);
    return std::move(list.hosts);
  } catch (const fs::filesystem_error& error) {
    warn("exclude-file-unusable", "problem", "read: " + error_text(error));
  } catch (const InvalidArgument& error) {
    warn("exclude-file-unusable", "problem", concat("read: ", error.what()));
  }
  return {};
}

void ExcludeFile::check_names(const std::set<std::string>& of_job,
                              const std::set<std::string>& listed,
                              std::vector<Warning>& warnings) const {
  if (const auto host = std::ranges::find_if_not(of_job, reads_back); host != of_job.end()) {
    warnings.push_back(
        make_warning("node-name-invalid", {{"host", shown(*host)}, {"path", path_.string()}}));
  }
  std::map<std::string, const std::string*> entries;
  for (const std::string& entry : listed) {
    if (!of_job.contains(entry)) entries.emplace(lower_case(entry), &entry);
  }
  std::size_t count = 0;
  for (const std::string& host : of_job) {
    const std::string* const entry = listed.contains(host) ? nullptr : nearly(host, entries);
    if (entry == nullptr) continue;
    if (++count > kMostWarnings) break;
    warnings.push_back(
        make_warning("host-nearly-listed",
                     {{"path", path_.string()}, {"entry", shown(*entry)}, {"host", shown(host)}}));
  }
}

void ExcludeFile::flush(std::vector<Warning>& warnings) {
  for (const std::string& host : std::set(pending_)) {
    if (reads_back(host)) continue;
    pending_.erase(host);
    warnings.push_back(
        make_warning("host-not-listable", {{"host", shown(host)}, {"path", path_.string()}}));
  }
  if (pending_.empty()) return;
  const auto warn = [&](const std::string& error) {
    if (std::exchange(has_warned_, true)) return;
    warnings.push_back(
        make_warning("host-not-listed", {{"hosts", join({pending_.begin(), pending_.end()}, ", ")},
                                         {"path", path_.string()},
                                         {"error", error}}));
  };
  try {
    append();
    pending_.clear();
    has_warned_ = false;
  } catch (const std::filesystem::filesystem_error& error) {
    warn(error_text(error));
  } catch (const InvalidArgument& error) {
    warn(concat("with them, ", error.what()));
  }
}

void ExcludeFile::append() const {
  std::filesystem::create_directories(std::filesystem::absolute(path_).parent_path());
  File file(path_, File::Mode::kReadAndAppend);
  const std::string content = content_of(file);
  const std::set<std::string> listed = names_in(content);
  const auto [text, encoding] = decoded(content);
  std::string lines;
  for (const std::string& host : pending_) {
    if (!listed.contains(host)) lines += host + "\n";
  }
  if (lines.empty()) return;
  if (!text.empty() && !text.ends_with('\n') && !text.ends_with('\r')) lines.insert(0, "\n");
  lines = encoded(lines, encoding);
  hosts_in(content + lines);  // Beyond its limits, the file would lose all its hosts.
  if (file.write_some(lines) == lines.size()) return;
  file.truncate(std::ssize(content));  // A part of "node-17" may be the name of a healthy node.
  throw std::filesystem::filesystem_error("", std::make_error_code(std::errc::no_space_on_device));
}

}  // namespace byzccl::health
