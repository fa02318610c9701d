// SPDX-License-Identifier: MIT
// The file of hosts that a scheduler should avoid: names or host lists, and comments after #.

#pragma once

#include <byzccl/warning.hpp>
#include <filesystem>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace byzccl::health {

constexpr std::size_t kMostExcludeFileBytes = 1 << 20;

struct HostList {
  std::set<std::string> hosts;
  /// The entries that are no valid host lists. One that ends in a colon has the rest of its line.
  std::vector<std::string> invalid;
  /// The names in those entries. A job heeds them too, as BYZCCL_NODE_NAME can be any name.
  std::set<std::string> doubtful;
  /// Names the first line that is not UTF-8 text, if there is one. Such lines are left out.
  std::string unreadable;
};

/// Parses the bytes of an exclude file. Its comments may be in any encoding that extends ASCII.
/// @throws InvalidArgument if it has too many bytes or hosts
HostList hosts_in(std::string_view content);

/// No error of the file ends the training. Each method adds its warnings to `warnings`.
class ExcludeFile {
 public:
  explicit ExcludeFile(std::filesystem::path path) : path_(std::move(path)) {}

  /// Returns the listed hosts. It warns if no host could be added later.
  std::set<std::string> hosts(std::vector<Warning>& warnings) const;
  /// Warns of the hosts of a job that could not be added, and of those that are nearly `listed`.
  void check_names(const std::set<std::string>& of_job, const std::set<std::string>& listed,
                   std::vector<Warning>& warnings) const;
  void add(const std::string& host) { pending_.insert(host); }
  const std::set<std::string>& pending() const { return pending_; }
  /// Appends the hosts of add() that the file lacks. After a failure, the next call tries again.
  /// It drops a name that would be read back as another, and leaves an unreadable file as it is.
  void flush(std::vector<Warning>& warnings);

 private:
  void append() const;

  std::filesystem::path path_;
  std::set<std::string> pending_;
  bool has_warned_ = false;
};

}  // namespace byzccl::health
