// SPDX-License-Identifier: MIT
// What a rank tells the others about its sends and receives, and how the two ends of a link are
// compared. message_records.cpp explains why that takes more than one step.

#pragma once

#include <cstdint>
#include <map>
#include <set>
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

inline constexpr std::int64_t kNoNumber = -1;

/// One send or receive. It is sent as it lies in memory, so it has no padding.
struct MessageRecord {
  enum State : std::uint8_t {
    kUnread,  ///< It only keeps its place in the order.
    kRead,
    kReadAtUse,  ///< A kernel may have changed it between its wait and the reading.
  };

  std::int64_t elements = 0;
  std::int64_t number = kNoNumber;  ///< as in message_numbers.hpp
  std::uint32_t digest = 0;
  c10::ScalarType dtype = c10::kByte;
  State state = kUnread;
  std::uint8_t is_from_start = 0;  ///< 1 if no message of its group has preceded the counting
  std::uint8_t is_of_first_check = 0;
};

using Messages = std::vector<MessageRecord>;
using MessagesByEnd = std::map<LinkEnd, Messages>;

/// The messages of one rank in one check.
struct MessageRecords {
  MessagesByEnd current;
  MessagesByEnd previous;     ///< of the step before
  bool has_previous = false;  ///< whether all of that step was observed

  /// @param first  as in FirstMessages
  std::string text(const MessagesByEnd& first) const;
};

/// Returns 88 bytes for each end of a link in MessageRecords::text(). They suffice if both ends
/// have had the same messages in the step, or one is a few messages ahead.
std::string digests_of_messages(std::string_view text);

/// The messages of a rank's first two checks. They show how the numbers of a link's ends relate.
struct FirstMessages {
  MessagesByEnd by_end;
  int checks = 0;

  void add(const MessageRecords& check);
};

struct JudgedLinks {
  bool are_covered = true;  ///< whether each link had verified messages
  std::set<int> missing;    ///< the job ranks whose details were needed, and have not arrived
};

/// Adds the messages of all ranks to `outcome`.
/// @param digests    digests_of_messages() by job rank
/// @param fetch      It gives MessageRecords::text() of a job rank.
/// @param lone_ends  If it is given, it gets the links with only one end, which are not counted.
JudgedLinks judge_messages(const std::map<int, std::string_view>& digests,
                           const FetchDetails& fetch, CollectiveOutcome& outcome,
                           std::string* lone_ends = nullptr);

/// Judges the collectives and the messages between several groups of ranks.
/// @param shared  the concatenation of what their ShareMessages have got: for each group, a field
///                with its `lone_calls`, and one with its `lone_ends`
JudgedLinks judge_shared_messages(std::string_view shared, const FetchDetails& fetch,
                                  CollectiveOutcome& outcome);

}  // namespace byzccl::torch::verify
