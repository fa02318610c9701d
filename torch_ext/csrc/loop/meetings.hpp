// SPDX-License-Identifier: MIT
// Lets the ranks of a C++ loop exchange reports between two steps, outside of the periodic checks.

#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

/// The ranks wait for each other in the store, so a late one does not end their communicator.
class Meetings {
 public:
  using Merge = std::function<std::string(const std::map<int, std::string>& by_rank)>;

  /// `communicator` must outlive it.
  Meetings(std::shared_ptr<TimedStore> store, const Communicator& communicator)
      : store_(std::move(store)), communicator_(communicator) {}

  /// Returns the lowest rank's `merge` of the texts of all ranks that are not lost. Calls in a row
  /// with the same `occasion` are matched by their order, so a missed one affects no other
  /// occasion.
  /// @throws Error on all that have arrived, if some rank has not within `timeout`
  std::string gather(const std::string& occasion, const std::string& own, const Merge& merge,
                     std::chrono::milliseconds timeout);

 private:
  const std::shared_ptr<TimedStore> store_;
  const Communicator& communicator_;
  std::string occasion_;
  std::int64_t held_ = 0;  // on that occasion
};

}  // namespace byzccl::torch
