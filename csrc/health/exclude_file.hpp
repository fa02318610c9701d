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

struct HostList {
  /// An invalid entry is among these too, as BYZCCL_NODE_NAME can give a node any name.
  std::set<std::string> hosts;
  std::vector<std::string> invalid;  ///< the entries that are no valid host lists
};

bool is_host_name(std::string_view text);
/// Parses the bytes of an exclude file, in UTF-8 or UTF-16.
HostList hosts_in(std::string_view content);

/// No error of the file ends the training. Each method adds its warnings to `warnings`.
class ExcludeFile {
 public:
  explicit ExcludeFile(std::filesystem::path path) : path_(std::move(path)) {}

  /// Returns the listed hosts. It warns if no host could be added later.
  std::set<std::string> hosts(std::vector<Warning>& warnings) const;
  void add(const std::string& host) { pending_.insert(host); }
  const std::set<std::string>& pending() const { return pending_; }
  /// Appends the hosts of add() that the file lacks. After a failure, the next call tries again.
  void flush(std::vector<Warning>& warnings);

 private:
  void append() const;

  std::filesystem::path path_;
  std::set<std::string> pending_;
  bool has_warned_ = false;
};

}  // namespace byzccl::health
