// SPDX-License-Identifier: MIT
// The sends and receives of one rank in one step, in the order in which it has issued them.

#pragma once

#include <atomic>
#include <cstddef>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "torch_ext/csrc/verify/collective_check.hpp"
#include "torch_ext/csrc/verify/message_records.hpp"

namespace byzccl::torch::verify {

/// The class is thread-safe.
class MessageLog {
 public:
  /// A call that cannot be verified must be added too. Returns false if it is beyond the cap.
  bool add(const LinkEnd& end, const std::shared_ptr<CollectiveCheck>& check, bool is_from_start);
  bool is_empty() const { return calls_ == 0; }
  /// Whether the step has had so many messages that it may never end.
  bool is_overlong() const;
  /// Sets `out`, once no call is open. Returns false if a device has not finished.
  bool report(MessagesByEnd& out, bool wait);
  /// The calls that report() has found unread, as in VerifiedCollectives.
  VerifiedOperators::Calls unverified();

 private:
  struct End {
    std::vector<std::shared_ptr<CollectiveCheck>> checks;
    Messages reported;
    bool is_from_start = false;
  };

  std::mutex mutex_;
  std::atomic<std::size_t> calls_ = 0;
  std::size_t kept_ = 0;
  std::map<LinkEnd, End> ends_;
  CollectiveRecords counts_;
};

}  // namespace byzccl::torch::verify
