// SPDX-License-Identifier: MIT
#include "csrc/health/history/parts.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstdint>
#include <cstdlib>
#include <optional>
#include <string_view>
#include <utility>

#include "csrc/health/file.hpp"

namespace byzccl::health {
namespace {

constexpr std::string_view kMarkerSuffix = ".incomplete";
constexpr std::string_view kDigits = "0123456789";

/// Removes `word` and a number from the start of `name`, if they are there.
void skip_numbered(std::string_view& name, std::string_view word) {
  if (!name.starts_with(word)) return;
  const std::size_t end = std::min(name.find_first_not_of(kDigits, word.size()), name.size());
  if (end > word.size()) name.remove_prefix(end);
}

/// Returns the place of a part in the order of time, given what follows the log's name.
std::optional<std::int64_t> place_of_part(std::string_view ending) {
  // Only gzip can be read. Any other part must at least be noticed as a gap.
  for (const std::string_view suffix : {".gz", ".bz2", ".xz", ".zst"}) {
    if (ending.ends_with(suffix)) ending.remove_suffix(suffix.size());
  }
  if (ending.size() < 2 || ending.find_first_not_of(kDigits, 1) != std::string_view::npos)
    return std::nullopt;
  const std::string digits(ending.substr(1));
  if (ending[0] == '.' && digits.size() <= 3) return -std::stoll(digits);
  if (ending[0] == '-' && digits.size() >= 8 && digits.size() <= 10) return std::stoll(digits);
  return std::nullopt;
}

/// @param ending  what follows the log's name
std::optional<Markers::value_type> marker_in(const std::filesystem::path& file,
                                             std::string_view ending) {
  if (!ending.starts_with('.') || !ending.ends_with(kMarkerSuffix)) return std::nullopt;
  const std::filesystem::path run_and_time = file.stem();
  const std::string run = run_and_time.stem().extension().string();
  if (run.empty() || ending != concat(run, run_and_time.extension().string(), kMarkerSuffix))
    return std::nullopt;
  const double first =
      std::strtod(run_and_time.extension().string().substr(1).c_str(), nullptr) / 1e6;
  try {
    return {{run.substr(1), {first, modified_at(file)}}};
  } catch (const std::filesystem::filesystem_error&) {  // The run has just written its entries.
    return std::nullopt;
  }
}

}  // namespace

std::filesystem::path marker_of(const std::filesystem::path& log, const std::string& run,
                                double first) {
  return concat(log.string(), ".", run, ".", static_cast<std::int64_t>(first * 1e6), kMarkerSuffix);
}

std::vector<LogParts> parts_of_log(const std::filesystem::path& log) {
  namespace fs = std::filesystem;
  const std::string stem = log.stem().string();
  const std::string extension = log.extension().string();
  std::map<fs::path, LogParts> logs;
  std::multimap<std::int64_t, std::pair<fs::path, fs::path>> rotated;
  std::error_code ignored;
  for (const auto& file : fs::directory_iterator(fs::absolute(log).parent_path(), ignored)) {
    const std::string name = file.path().filename().string();
    if (!name.starts_with(stem)) continue;
    std::string_view ending = std::string_view(name).substr(stem.size());
    skip_numbered(ending, ".model");
    skip_numbered(ending, ".rank");
    if (!ending.starts_with(extension)) continue;
    ending.remove_prefix(extension.size());
    const fs::path own = name.substr(0, name.size() - ending.size());
    if (ending.empty()) {
      logs.try_emplace(own);
    } else if (const std::optional<std::int64_t> place = place_of_part(ending)) {
      // The original stays until gzip has written all of its copy.
      if (ending.ends_with(".gz") && fs::exists(fs::path(file).replace_extension())) continue;
      rotated.emplace(*place, std::pair(own, log.parent_path() / name));
    } else if (const auto marker = marker_in(file.path(), ending)) {
      logs[own].markers.insert(*marker);
    }
  }
  for (const auto& [place, part] : rotated) logs[part.first].older.push_back(part.second);

  std::vector<LogParts> all{std::move(logs[log.filename()])};
  all.front().path = log;
  logs.erase(log.filename());
  for (auto& [name, parts] : logs)
    all.emplace_back(std::move(parts)).path = log.parent_path() / name;
  return all;
}

}  // namespace byzccl::health
