// SPDX-License-Identifier: MIT
// One all_reduce with integrity checks, over any transport.

#pragma once

#include <chrono>
#include <functional>
#include <memory>
#include <mutex>
#include <string>

#include "support/checked_ranks.hpp"

namespace byzccl::test::checked {

class CheckedCall {
 public:
  CheckedCall(Algorithm algorithm, const std::string& rule, Integrity integrity, Group group);

  int ranks() const { return static_cast<int>(outcome_.fates.size()); }
  /// Runs one rank's part. Call it on that rank's thread.
  /// @param transport  creates the rank's transport, given the rank's vector
  void reduce(int rank, const std::function<std::shared_ptr<Transport>(Bytes& x)>& transport,
              std::chrono::milliseconds timeout = CommunicatorOptions{}.timeout);
  /// Call this after all ranks have finished.
  Outcome outcome() && { return std::move(outcome_); }

 private:
  CommunicatorOptions options_;
  const Rule rule_;
  std::mutex mutex_;  // guards the warnings
  Outcome outcome_;
};

}  // namespace byzccl::test::checked
