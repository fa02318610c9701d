// SPDX-License-Identifier: MIT
// Remembers the memory to which torch's all-reduces have written in a verified step. A gradient
// in that memory has not come from a rule.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <vector>

namespace byzccl::torch::verify {

/// It keeps no memory alive. The class is thread-safe.
class SummedStorages {
 public:
  void add(const at::Tensor& result, const std::string& group) {
    if (!result.has_storage()) return;
    const std::lock_guard lock(mutex_);
    if (groups_.size() < kMost) groups_[result.storage().getWeakStorageImpl()].insert(group);
  }

  /// Returns the names of the process groups whose all-reduces have written to any of `tensors`.
  std::set<std::string> groups_of(const std::vector<at::Tensor>& tensors) {
    std::set<std::string> names;
    const std::lock_guard lock(mutex_);
    for (const at::Tensor& each : tensors) {
      if (!each.has_storage()) continue;
      const auto found = groups_.find(each.storage().getWeakStorageImpl());
      if (found != groups_.end()) names.insert(found->second.begin(), found->second.end());
    }
    return names;
  }

 private:
  static constexpr std::size_t kMost = 16'384;  // This limits a step that never ends.

  std::mutex mutex_;
  std::map<c10::weak_intrusive_ptr<c10::StorageImpl>, std::set<std::string>> groups_;
};

}  // namespace byzccl::torch::verify
