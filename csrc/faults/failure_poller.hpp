// SPDX-License-Identifier: MIT
// Looks at the store now and then: whether a rank says there that it fails.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>

namespace byzccl::collective {

class FailurePoller {
 public:
  explicit FailurePoller(std::chrono::milliseconds timeout);
  /// @throws PeerError if some rank does. Nothing if the last look was a moment ago.
  void look(Transport& transport);

 private:
  const Clock::duration pause_;
  Deadline next_;
};

}  // namespace byzccl::collective
