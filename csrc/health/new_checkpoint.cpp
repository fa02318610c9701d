// SPDX-License-Identifier: MIT
#include "csrc/health/new_checkpoint.hpp"

#include <fcntl.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstdio>
#include <utility>

#include "csrc/health/advice.hpp"
#include "csrc/health/history/identity.hpp"
#include "csrc/health/reporter.hpp"

namespace byzccl::health {
namespace {
namespace saving {

using Path = std::filesystem::path;

Path named(const Path& given) {
  Path path = std::filesystem::absolute(given);
  if (!path.has_filename()) path = path.parent_path();
  BYZCCL_CHECK(
      !given.empty() && path.has_filename() && path.filename() != "." && path.filename() != "..",
      "a checkpoint needs a name, got '", given.string(), "'");
  return std::filesystem::weakly_canonical(path.parent_path()) / path.filename();
}

bool holds(const Path& folder, const Path& path) {
  const Path whole = std::filesystem::weakly_canonical(path);
  return std::ranges::mismatch(folder, whole).in1 == folder.end();
}

std::vector<Path> files_in(const Path& path) {
  if (!std::filesystem::is_directory(path)) return {path};
  std::vector<Path> files;
  for (const auto& each : std::filesystem::recursive_directory_iterator(path)) {
    if (each.is_regular_file()) files.push_back(each.path());
  }
  return files;
}

/// rename() cannot replace a folder, and some file systems, such as NFS, cannot exchange two.
void replace(const Path& path, const Path& by) {
  if (!std::filesystem::is_directory(by) || !std::filesystem::exists(path))
    return std::filesystem::rename(by, path);
  if (::renameat2(AT_FDCWD, by.c_str(), AT_FDCWD, path.c_str(), RENAME_EXCHANGE) == 0) return;
  const Path old = concat(by.string(), ".old");
  std::filesystem::rename(path, old);
  try {
    std::filesystem::rename(by, path);
  } catch (const std::filesystem::filesystem_error&) {
    std::filesystem::rename(old, path);
    throw;
  }
}

void record(Reporter& reporter, const Path& path, const std::vector<Identity::Content>& contents,
            std::int64_t step, double began, bool is_beside = false) {
  if (contents.empty()) return;
  Json entry{{"path", path.string()}, {"step", step}, {"began", began}, {"contents", contents}};
  if (is_beside) entry["beside"] = true;
  reporter.write_from_any_rank("saved", entry);
}

}  // namespace saving
}  // namespace

std::filesystem::path NewCheckpoint::unfinished(const std::filesystem::path& path) {
  const std::filesystem::path whole = saving::named(path);
  return whole.parent_path() / concat(".", whole.filename().string(), ".partial") /
         whole.filename();
}

NewCheckpoint::NewCheckpoint(Reporter& reporter, const std::filesystem::path& path,
                             std::int64_t step)
    : reporter_(reporter),
      given_(unfinished(path)),
      folder_(given_.parent_path()),
      step_(step),
      began_(unix_time()) {
  const std::filesystem::path whole = saving::named(path);
  const std::optional<std::filesystem::path> log = reporter.log().path();
  BYZCCL_CHECK(!saving::holds(whole, ".") && !(log && saving::holds(whole, *log)),
               "a checkpoint would replace ", whole.string(),
               ", which holds the run log or the working directory");
  reporter.block([&] {
    std::filesystem::create_directories(folder_);
    BYZCCL_CHECK(lock_.emplace(folder_, File::Mode::kRead).try_lock(), "another process is saving ",
                 whole.string(), ": save it on one rank, or in Python pass all_ranks=True");
    for (const auto& each : std::filesystem::directory_iterator(folder_))
      std::filesystem::remove_all(each);
  });
}

void NewCheckpoint::close() noexcept {
  std::error_code ignored;
  // After a failed move, the folder may have the only copies of both checkpoints.
  if (lock_ && !is_moving_) std::filesystem::remove_all(folder_, ignored);
  lock_.reset();
}

/// The entry precedes the move, so that the log knows whichever checkpoint a crash leaves.
void NewCheckpoint::finish() {
  const std::vector<std::filesystem::path> written(std::filesystem::directory_iterator(folder_),
                                                   {});
  BYZCCL_CHECK(!written.empty(), "nothing was written to the path for the new checkpoint, in ",
               folder_.string());
  const bool has_given = std::ranges::contains(written, given_);  // A library may add a suffix.
  is_moving_ = true;
  for (const std::filesystem::path& each : written) {
    const std::filesystem::path path = folder_.parent_path() / each.filename();
    std::vector<Identity::Content> contents;
    reporter_.block([&] {
      const std::vector<std::filesystem::path> files = saving::files_in(each);
      for (const std::filesystem::path& file : files) File(file, File::Mode::kRead).sync();
      contents = main_contents(each, files);
    });
    saving::record(reporter_, path, contents, step_, began_, has_given && each != given_);
    reporter_.block([&] { saving::replace(path, each); });
  }
  is_moving_ = false;
}

void record_checkpoint(Reporter& reporter, const std::filesystem::path& path,
                       const std::vector<std::filesystem::path>& files, std::int64_t step) {
  std::vector<Identity::Content> contents;
  reporter.block([&] { contents = main_contents(path, files); });
  saving::record(reporter, saving::named(path), contents, step, unix_time());
}

}  // namespace byzccl::health
