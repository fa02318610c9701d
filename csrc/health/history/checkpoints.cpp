// SPDX-License-Identifier: MIT
#include "csrc/health/history/checkpoints.hpp"

#include <fnmatch.h>
#include <sys/stat.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <set>
#include <span>
#include <string_view>
#include <system_error>
#include <tuple>

#include "csrc/health/history/reader.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {
namespace saved_files {

using Path = std::filesystem::path;

/// A running job removes its old checkpoints, so a path may be gone at any time.
bool is_gone(const std::error_code& error) {
  return error == std::errc::no_such_file_or_directory || error == std::errc::not_a_directory ||
         error == std::errc::too_many_symbolic_link_levels;
}

/// Follows links. Returns nothing if the path is gone.
std::optional<struct stat> status_of(const Path& path) {
  struct stat status = {};
  if (::stat(path.c_str(), &status) == 0) return status;
  const std::error_code error(errno, std::generic_category());
  if (is_gone(error)) return std::nullopt;
  throw std::filesystem::filesystem_error("cannot read", path, error);
}

bool is_folder(const Path& path) {
  const auto status = status_of(path);
  return status && S_ISDIR(status->st_mode);
}

bool is_link(const Path& path) {
  std::error_code ignored;
  return std::filesystem::is_symlink(path, ignored);
}

/// Returns nothing for a folder that is gone, or that belongs to another user, as lost+found does.
std::vector<Path> children_of(const Path& folder) {
  std::vector<Path> children;
  std::error_code error;
  std::filesystem::directory_iterator each(folder, error);
  for (; !error && each != end(each); each.increment(error)) children.push_back(each->path());
  if (error && !is_gone(error) && error != std::errc::permission_denied) {
    throw std::filesystem::filesystem_error("cannot list", folder, error);
  }
  return children;
}

/// Returns when a file, or the last file in a folder, was written.
std::optional<double> time_of(const Path& path) {
  const auto status = status_of(path);
  if (status && S_ISREG(status->st_mode)) {
    return static_cast<double>(status->st_mtim.tv_sec) +
           1e-9 * static_cast<double>(status->st_mtim.tv_nsec);
  }
  std::optional<double> newest;
  for (const Path& child : children_of(path)) {
    if (!(is_link(child) && is_folder(child))) newest = std::max(newest, time_of(child));
  }
  return newest;
}

bool has_usual_name(const Path& path) {
  const std::string name = path.filename().string();
  if (name.starts_with('.')) return false;
  if (name.ends_with(".ckpt")) return true;
  if (!is_folder(path)) {
    return name.ends_with(".pt") || name.ends_with(".pth") || name.ends_with(".pth.tar") ||
           name.ends_with(".safetensors");
  }
  std::string word = name.substr(0, name.find_last_not_of("0123456789") + 1);
  if (word.size() == name.size()) return false;
  if (word.empty()) return true;
  if (word.ends_with('-') || word.ends_with('_') || word.ends_with('=')) word.pop_back();
  return word == "checkpoint" || word == "ckpt" || word == "epoch" || word == "iter" ||
         word == "step" || word == "global_step";
}

/// As in Python's pathlib, "*" matches hidden names too, and "**" any number of folders.
void add_matches(const Path& path, std::span<const std::string> parts, std::set<Path>& matches) {
  if (parts.empty()) {
    matches.insert(path);
    return;
  }
  if (!is_folder(path)) return;
  const std::string& part = parts.front();
  if (part.empty()) {  // The pattern ends in a slash.
    matches.insert(path);
  } else if (part == "**") {
    add_matches(path, parts.subspan(1), matches);
    for (const Path& child : children_of(path)) {
      if (!is_link(child)) add_matches(child, parts, matches);
    }
  } else if (part.find_first_of("*?[") == std::string::npos) {
    add_matches(path / part, parts.subspan(1), matches);
  } else {
    for (const Path& child : children_of(path)) {
      if (::fnmatch(part.c_str(), child.filename().c_str(), FNM_NOESCAPE) == 0) {
        add_matches(child, parts.subspan(1), matches);
      }
    }
  }
}

/// Programs write under such names, and rename the checkpoint once it is whole.
bool is_unfinished(const Path& path) {
  const Path suffix = path.extension();
  return suffix == ".new" || suffix == ".partial" || suffix == ".tmp";
}

std::set<Path> matches_of(const Path& folder, const std::string& pattern) {
  std::vector<std::string> parts;
  for (const Path& part : Path(pattern)) {
    if (part != "." && !(part.empty() && parts.empty())) parts.push_back(part.string());
  }
  if (parts.empty() || Path(pattern).is_absolute()) {
    throw InvalidArgument("pattern must be relative, as \"step-*\" is, got '" + pattern + "'");
  }
  std::set<Path> matches;
  add_matches(folder, parts, matches);
  std::erase_if(matches, [&](const Path& path) {
    return is_unfinished(path) && !pattern.ends_with(path.extension().string());
  });
  return matches;
}

std::set<Path> usual_names_in(const Path& folder) {
  std::set<Path> paths;
  for (const Path& path : std::filesystem::directory_iterator(folder)) {
    if (has_usual_name(path)) paths.insert(path);
  }
  return paths;
}

}  // namespace saved_files
}  // namespace

std::vector<Checkpoint> checkpoints_in(const std::filesystem::path& folder,
                                       const std::optional<std::string>& pattern,
                                       const History& history) {
  const std::set<std::filesystem::path> paths =
      pattern ? saved_files::matches_of(folder, *pattern) : saved_files::usual_names_in(folder);
  std::vector<Checkpoint> found;
  for (const std::filesystem::path& path : paths) {
    if (const std::optional<double> time = saved_files::time_of(path))
      found.push_back({path, *time, history.judge(*time).status});
  }
  std::ranges::sort(found, [](const Checkpoint& a, const Checkpoint& b) {
    return std::tie(a.time, a.path) > std::tie(b.time, b.path);
  });
  return found;
}

std::optional<std::filesystem::path> choose_checkpoint(const std::filesystem::path& folder,
                                                       const std::filesystem::path& log,
                                                       const CheckpointOptions& options) {
  if (!std::filesystem::exists(folder)) return std::nullopt;
  const History history = read_history(log);
  const std::vector<Checkpoint> found = checkpoints_in(folder, options.pattern, history);
  if (found.empty()) return std::nullopt;
  const CheckpointStatus worst =
      options.allow_unchecked ? CheckpointStatus::kUnchecked : CheckpointStatus::kClean;
  const auto accepted =
      std::ranges::find_if(found, [&](const Checkpoint& each) { return each.status <= worst; });
  std::optional<std::filesystem::path> chosen;
  if (accepted != found.end()) chosen = accepted->path;

  const Checkpoint& newest = found.front();
  const History::Judgement judgement = history.judge(newest.time);
  const std::string remarks = history.remarks();
  const auto say = [&](const char* code) {
    const bool is_unchecked = newest.status == CheckpointStatus::kUnchecked;
    options.warn(
        make_warning(code, {{"path", log.string()},
                            {"newest", newest.path.string()},
                            {"status", is_unchecked ? "is unchecked" : name_of(newest.status)},
                            {"chosen", chosen.value_or("None").string()},
                            {"remarks", remarks},
                            {"gap", judgement.gap},
                            {"case", "choice"}}));
  };
  if (!judgement.gap.empty()) {
    say("log-incomplete");
  } else if (!history.has_runs()) {
    say("log-empty");
  }
  if (accepted != found.begin()) {
    if (judgement.is_shared) say("log-overlap");
    say("checkpoint-skipped");
  } else if (!remarks.empty()) {
    say("checkpoint-chosen");
  }
  return chosen;
}

}  // namespace byzccl::health

namespace byzccl {

std::optional<std::filesystem::path> newest_clean_checkpoint(const std::filesystem::path& folder,
                                                             const std::filesystem::path& log,
                                                             const CheckpointOptions& options) {
  const auto warn = [&](const Warning& warning) {
    if (health::message_of(warning.code).level < health::Level::kWarning) return;
    if (options.warn) return options.warn(warning);
    std::fprintf(stderr, "byzccl: %s\n", warning.text().c_str());
  };
  return health::choose_checkpoint(folder, log, {options.pattern, options.allow_unchecked, warn});
}

std::vector<Checkpoint> list_checkpoints(const std::filesystem::path& folder,
                                         const std::filesystem::path& log,
                                         const std::optional<std::string>& pattern) {
  if (!std::filesystem::exists(folder)) return {};
  return health::checkpoints_in(folder, pattern, health::read_history(log));
}

std::vector<std::filesystem::path> deletable_checkpoints(const std::filesystem::path& folder,
                                                         const std::filesystem::path& log,
                                                         const std::string& pattern, int keep) {
  BYZCCL_CHECK(keep >= 0, "keep must not be negative, got ", keep);
  if (!std::filesystem::exists(folder)) return {};
  const health::History history = health::read_history(log);
  const std::vector<Checkpoint> found = health::checkpoints_in(folder, pattern, history);
  const auto clean = std::ranges::find(found, CheckpointStatus::kClean, &Checkpoint::status);
  const auto fallback =
      std::ranges::find_if(found, [worse = history.after_fault()](const Checkpoint& each) {
        return worse.judge(each.time).status != CheckpointStatus::kMayBeDamaged;
      });
  std::vector<std::filesystem::path> others;
  for (auto each = found.begin(); each != found.end(); ++each) {
    if (each - found.begin() >= keep && each != clean && each != fallback)
      others.push_back(each->path);
  }
  return others;
}

}  // namespace byzccl
