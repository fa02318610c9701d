// SPDX-License-Identifier: MIT
// What a rank tells the others about its sends and receives, and how the two ends of a link are
// compared. docs/internals/collective_checks.md explains why that takes more than one step.

#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "torch_ext/csrc/verify/collective_records.hpp"

namespace byzccl::torch::verify {

/// A link is a group, a sender, a receiver and a tag. Its messages arrive in order.
struct LinkEnd {
  std::uint64_t link = 0;  ///< a hash of those four
  bool sends = false;

  auto operator<=>(const LinkEnd&) const = default;
};

/// One send or receive. It is sent as it lies in memory, so it has no padding.
struct MessageRecord {
  enum State : std::uint8_t {
    kUnread,  ///< It only keeps its place in the order.
    kRead,
    kReadAtUse,  ///< A kernel may have changed it between its wait and the reading.
  };

  std::int64_t elements = 0;
  std::uint32_t digest = 0;
  c10::ScalarType dtype = c10::kByte;
  State state = kUnread;
  std::uint16_t precedes_cap = 0;  ///< 1 if the step's later messages on this link are missing
};

using Messages = std::vector<MessageRecord>;
using MessagesByEnd = std::map<LinkEnd, Messages>;

/// The messages of one rank in one check.
struct MessageRecords {
  MessagesByEnd current;
  MessagesByEnd previous;     ///< of the step before
  bool has_previous = false;  ///< whether all of that step was observed

  /// @param first  the messages of this rank's first check
  std::string text(const MessagesByEnd& first) const;
};

/// Adds the messages of all ranks to `outcome`.
/// @param texts  MessageRecords::text() by job rank
void judge_messages(const std::map<int, std::string_view>& texts, CollectiveOutcome& outcome);

}  // namespace byzccl::torch::verify
