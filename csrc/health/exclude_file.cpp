// SPDX-License-Identifier: MIT
#include "csrc/health/exclude_file.hpp"

#include <unistd.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cctype>
#include <map>

#include "csrc/base/host_list.hpp"
#include "csrc/base/printable.hpp"
#include "csrc/health/file.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

constexpr std::size_t kMostShownLetters = 78;
constexpr std::size_t kMostWarnings = 8;  ///< of one kind

/// Calls `visit` with the entries of each line. Returns HostList::unreadable.
std::string for_each_line(std::string_view content, const auto& visit) {
  std::string unreadable;
  for (std::size_t begin = 0; begin < content.size();) {
    const std::size_t end = std::min(content.find_first_of("\r\n", begin), content.size());
    const std::string_view line = content.substr(begin, end - begin);
    const std::string_view hosts = line.substr(0, line.find('#'));
    if (is_utf8_text(hosts)) {
      const std::string text = printable(hosts);
      visit(host_list_entries(text));
    } else if (unreadable.empty()) {
      const auto number = 1 + std::ranges::count(content.substr(0, begin), '\n');
      unreadable = concat("line ", number, " is not UTF-8 text");
    }
    begin = end + 1;
  }
  return unreadable;
}

/// Returns the entry in quotes, printable and of a limited length.
std::string shown(const std::string& entry) {
  const std::string text = json_text(entry.substr(0, kMostShownLetters));
  return "'" + text.substr(1, text.size() - 2) + (entry.size() > kMostShownLetters ? "...'" : "'");
}

bool is_host_name(std::string_view text) {
  // In UTF-8, these bytes begin punctuation and symbols, such as typographic quotes and dashes.
  constexpr std::string_view kSymbols = "\xC2\xE2\xEF\xF0";
  constexpr std::string_view kMarks = ".:@+-";
  const auto is_letter = [&](char each) {
    if (static_cast<unsigned char>(each) >= 0x80) return !kSymbols.contains(each);
    return std::isalnum(each) != 0 || each == '_';
  };
  const auto is_allowed = [&](char each) { return is_letter(each) || kMarks.contains(each); };
  return !text.empty() && is_letter(text.front()) && !text.ends_with(':') &&
         std::ranges::all_of(text, is_allowed);
}

/// Returns the names that a job heeds.
std::set<std::string> names_in(HostList list) {
  list.hosts.merge(list.doubtful);
  return std::move(list.hosts);
}

/// Whether a line with this name is read as that host alone.
bool reads_back(const std::string& host) {
  if (host.size() > kMostHostLetters || host.contains('[')) return false;
  return names_in(hosts_in(host)) == std::set{host};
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
  std::size_t count = 0;
  for_each_line(content, [&](const std::vector<std::string_view>& entries) {
    for (const std::string_view entry : entries) count += HostPattern(entry).count();
  });
  BYZCCL_CHECK(count <= kMostHosts, "it has more than ", kMostHosts, " hosts");
  HostList list;
  list.unreadable = for_each_line(content, [&](const std::vector<std::string_view>& entries) {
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
    if (!list.unreadable.empty())
      warn("exclude-file-unusable", "problem", "read whole: " + list.unreadable);
    list.invalid.resize(std::min(list.invalid.size(), kMostWarnings));
    for (const std::string& entry : list.invalid) warn("host-list-invalid", "entry", shown(entry));
    return names_in(std::move(list));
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
    warn(error.what());
  }
}

void ExcludeFile::append() const {
  std::filesystem::create_directories(std::filesystem::absolute(path_).parent_path());
  File file(path_, File::Mode::kReadAndAppend);
  const std::string content = content_of(file);
  const HostList list = hosts_in(content);
  const std::set<std::string> listed = names_in(list);
  std::string lines;
  for (const std::string& host : pending_) {
    if (!listed.contains(host)) lines += host + "\n";
  }
  if (lines.empty()) return;
  BYZCCL_CHECK(list.unreadable.empty(), list.unreadable);
  if (!content.empty() && !content.ends_with('\n')) lines.insert(0, "\n");
  try {
    hosts_in(content + lines);  // Beyond its limits, the file would lose all its hosts.
  } catch (const InvalidArgument& error) {
    throw InvalidArgument(concat("with them, ", error.what()));
  }
  if (file.write_some(lines) == lines.size()) return;
  file.truncate(std::ssize(content));  // A part of "node-17" may be the name of a healthy node.
  throw std::filesystem::filesystem_error("", std::make_error_code(std::errc::no_space_on_device));
}

}  // namespace byzccl::health
