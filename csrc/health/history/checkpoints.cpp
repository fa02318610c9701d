// SPDX-License-Identifier: MIT
#include "csrc/health/history/checkpoints.hpp"

#include <fnmatch.h>
#include <sys/stat.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <cstdio>
#include <map>
#include <ranges>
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

/// Adds when each file at or below `path` was written.
void add_times(const Path& path, std::set<double>& times) {
  if (const auto status = status_of(path); status && S_ISREG(status->st_mode)) {
    times.insert(static_cast<double>(status->st_mtim.tv_sec) +
                 1e-9 * static_cast<double>(status->st_mtim.tv_nsec));
    return;
  }
  for (const Path& child : children_of(path)) {
    if (!(is_link(child) && is_folder(child))) add_times(child, times);
  }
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
    return std::ranges::any_of(path.lexically_relative(folder), [&](const Path& part) {
      const std::string suffix = part.extension().string();
      return is_unfinished(part) && !pattern.ends_with(suffix) && !pattern.contains(suffix + "/");
    });
  });
  return matches;
}

std::set<Path> known_names_in(const Path& folder, const History& history) {
  std::set<Path> paths;
  for (const Path& path : std::filesystem::directory_iterator(folder)) {
    if (has_usual_name(path) || (history.has_saved(path.filename()) && !is_unfinished(path)))
      paths.insert(path);
  }
  return paths;
}

/// A checkpoint, with the evidence on when it was saved.
struct Found {
  Path path;
  /// From its identity, or else those of its files. The first one dates it, and the worst one gives
  /// its status, so a later file makes it neither newer nor cleaner.
  std::set<double> times = {};
  bool has_identity = false;
  bool is_altered = false;  ///< It has not the content that was saved under its name.
  /// Whether it lacks an identity, and has appeared after the last entry of a run that gives one.
  bool is_foreign = false;
  /// The text before the step or epoch in its name, and that number.
  std::optional<std::pair<std::string, double>> progress = std::nullopt;
  Path contradicted_by =
      {};  ///< another checkpoint, if their times and names are in opposite order
  History::Judgement judgement = {};
};

/// Returns 0 unless `path` may be that checkpoint, and more the more of their names agree.
int likeness(const Path& recorded, const Path& path, const Path& parent) {
  if (recorded.filename() == path.filename())
    return recorded.parent_path().filename() == parent ? 3 : 2;
  const bool is_renamed = recorded.extension() == path.extension() &&
                          path.filename().string().starts_with(recorded.stem().string() + ".");
  return is_renamed ? 1 : 0;
}

/// A pattern may match one file of the checkpoint that was recorded. A program may delete some of
/// its files, such as the optimizer's state.
void identify(Found& found, const Path& folder, const History& history) {
  bool has_changed = false;
  Path path = folder;
  for (const Path& part : found.path.lexically_relative(folder)) {
    path /= part;
    std::map<std::string, Identity::Content> read;
    const Path parent = std::filesystem::weakly_canonical(path.parent_path()).filename();
    int best = 0;
    for (const Identity& each : history.identities(path) | std::views::reverse) {
      const int own = likeness(each.path, path, parent);
      if (own <= best) continue;
      bool has_equal = false;
      bool has_other = false;
      for (const Identity::Content& content : each.contents) {
        if (!read.contains(content.file)) read[content.file] = content_of(path, content.file);
        if (read[content.file].size >= 0)
          (read[content.file] == content ? has_equal : has_other) = true;
      }
      has_changed |= has_other && own == 3;
      if (has_other || !has_equal) continue;
      found.times = {each.began, each.time};
      best = own;
    }
    found.has_identity = best > 0;
    if (found.has_identity) return;
  }
  add_times(found.path, found.times);
  if (found.times.empty()) return;
  const std::optional<double> until = history.recorded_until(*found.times.begin());
  found.is_altered = has_changed && until;
  found.is_foreign = until && *found.times.begin() > *until && !found.is_altered;
}

/// A program may also save in turn to a few names such as ckpt_0 and ckpt_1.
std::optional<std::pair<std::string, double>> progress_in(const std::string& name) {
  constexpr const char* kDigits = "0123456789";
  constexpr double kMostTurns = 10;
  for (std::size_t at = name.find_first_of(kDigits); at != std::string::npos;
       at = name.find_first_of(kDigits, name.find_first_not_of(kDigits, at))) {
    const std::string before = name.substr(0, at);
    const std::string word = before.substr(0, before.find_last_not_of("-_=") + 1);
    const auto follows = [&](std::initializer_list<const char*> words) {
      return std::ranges::any_of(words, [&](const char* each) { return word.ends_with(each); });
    };
    double number = 0;
    std::from_chars(&name[at],
                    name.data() + std::min(name.find_first_not_of(kDigits, at), name.size()),
                    number);
    const bool is_counter = word.empty() || follows({"checkpoint", "ckpt", "/"});
    if (follows({"step", "epoch", "iter"}) || (is_counter && number >= kMostTurns))
      return std::pair(before, number);
  }
  return std::nullopt;
}

/// Without a restart, a job saves its steps in ascending order. @param all  the newest first
void find_contradictions(std::vector<Found>& all, const History& history) {
  std::map<std::string, Found*> highest;
  for (Found& each : all | std::views::reverse) {
    if (!each.progress || each.is_foreign || each.is_altered) continue;
    Found*& other = highest.try_emplace(each.progress->first, &each).first->second;
    if (each.progress >= other->progress ||
        history.has_restart(*other->times.begin(), *each.times.begin())) {
      other = &each;
      continue;
    }
    if (!each.has_identity) each.contradicted_by = other->path;
    if (!other->has_identity) other->contradicted_by = each.path;
  }
}

History::Judgement judge(const Found& found, const History& history) {
  std::vector<History::Judgement> all;
  if (found.is_altered) all.push_back({CheckpointStatus::kMayBeDamaged});
  if (!found.contradicted_by.empty()) all.push_back({CheckpointStatus::kUnchecked});
  for (const double time : found.times) {
    const History::Judgement own = history.judge(time);
    // A save before the first step has the time of the run before.
    all.push_back(own.is_unseen && found.has_identity ? History::Judgement() : own);
  }
  return std::ranges::max(all, {}, [](const History::Judgement& each) {
    return std::tuple(each.status, !each.gap.empty(), each.is_shared);
  });
}

/// Returns the newest first.
std::vector<Found> find_all(const Path& folder, const std::optional<std::string>& pattern,
                            const History& history) {
  std::vector<Found> all;
  for (const Path& path :
       pattern ? matches_of(folder, *pattern) : known_names_in(folder, history)) {
    Found found{.path = path, .progress = progress_in(path.lexically_relative(folder).string())};
    if (status_of(path)) identify(found, folder, history);
    if (!found.times.empty()) all.push_back(std::move(found));
  }
  std::ranges::sort(all, std::greater(), [](const Found& x) {
    return std::tuple(!x.is_foreign, *x.times.begin(), x.progress, x.path);
  });
  find_contradictions(all, history);
  for (Found& each : all) each.judgement = judge(each, history);
  return all;
}

}  // namespace saved_files
}  // namespace

std::vector<Checkpoint> checkpoints_in(const std::filesystem::path& folder,
                                       const std::optional<std::string>& pattern,
                                       const History& history) {
  std::vector<Checkpoint> all;
  for (const saved_files::Found& each : saved_files::find_all(folder, pattern, history))
    all.push_back({each.path, *each.times.begin(), each.judgement.status});
  return all;
}

std::optional<std::filesystem::path> choose_checkpoint(const std::filesystem::path& folder,
                                                       const std::filesystem::path& log,
                                                       const CheckpointOptions& options) {
  if (!std::filesystem::exists(folder)) return std::nullopt;
  const History history = read_history(log);
  using saved_files::Found;
  const std::vector<Found> found = saved_files::find_all(folder, options.pattern, history);
  if (found.empty()) return std::nullopt;
  const CheckpointStatus worst =
      options.allow_unchecked ? CheckpointStatus::kUnchecked : CheckpointStatus::kClean;
  const auto accepted = std::ranges::find_if(found, [&](const Found& each) {
    BYZCCL_CHECK(each.contradicted_by.empty(), "the times of ", each.path.string(), " and ",
                 each.contradicted_by.string(),
                 " contradict their names, as after a copy without times, and the run log has no "
                 "record of them. Load one by its path, or move the others away");
    return each.judgement.status <= worst;
  });
  std::optional<std::filesystem::path> chosen;
  if (accepted != found.end()) chosen = accepted->path;

  const Found& newest = found.front();
  const History::Judgement& judgement = newest.judgement;
  const std::string remarks = history.remarks();
  const auto say = [&](const char* code) {
    const char* status = name_of(judgement.status);
    if (judgement.status == CheckpointStatus::kUnchecked) status = "is unchecked";
    if (judgement.is_unseen)
      status = "may be damaged, because byzccl has seen neither its save nor the end of its run";
    if (newest.is_altered) status = "has changed since it was saved";
    options.warn(make_warning(code, {{"path", log.string()},
                                     {"newest", newest.path.string()},
                                     {"status", status},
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
  using health::saved_files::Found;
  const std::vector<Found> found = health::saved_files::find_all(folder, pattern, history);
  const auto clean = std::ranges::find_if(
      found, [](const Found& each) { return each.judgement.status == CheckpointStatus::kClean; });
  const auto fallback =
      std::ranges::find_if(found, [worse = history.after_fault()](const Found& each) {
        return health::saved_files::judge(each, worse).status != CheckpointStatus::kMayBeDamaged;
      });
  // A folder that is saved again and again may also keep an old file.
  const auto last_written = std::ranges::max_element(found, {}, [](const Found& each) {
    return std::pair(!each.is_foreign, *each.times.rbegin());
  });
  std::vector<std::filesystem::path> others;
  for (auto each = found.begin(); each != found.end(); ++each) {
    const bool is_needed = each - found.begin() < keep || each == clean || each == fallback;
    const bool is_doubtful = !each->contradicted_by.empty();
    if (is_doubtful && (is_needed || each == found.begin())) return {};
    if (!is_needed && !is_doubtful && !each->is_foreign && (keep == 0 || each != last_written))
      others.push_back(each->path);
  }
  return others;
}

}  // namespace byzccl
