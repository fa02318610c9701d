// SPDX-License-Identifier: MIT
// Plans which rank resends its result to which other rank when results differ.

#pragma once

#include <optional>
#include <set>
#include <vector>

#include "csrc/collective/checks/splits.hpp"

namespace byzccl::collective {

struct Repair {
  int of = 0;  ///< the index of the data to resend
  int from = 0;
  int to = 0;

  friend auto operator<=>(const Repair&, const Repair&) = default;
};

/// All ranks make the same plan, because they have the same information. If fewer than half of the
/// ranks are faulty, an honest rank ends up with what the sender gave to some honest rank, which is
/// the correct data if the sender is honest.
class Repairs {
 public:
  /// Plans the next round of repairs. First the sender resends to all ranks whose data differs from
  /// its own, because the usual cause is a faulty link. After that, each rank that differs from the
  /// majority gets the data from a member of the majority, a different one in each round.
  /// @return nullopt if the correct data cannot be determined, or all possible sources were tried
  std::optional<std::vector<Repair>> next(const std::vector<Held>& all);
  /// The ranks that have been asked to resend something to rank `to`.
  std::set<int> helpers_of(int to) const;

 private:
  bool plan(int of, const Held& held, std::vector<Repair>& repairs);

  std::set<Repair> tried_;
  std::set<int> sent_again_;  // indices of the data that the sender has already resent
};

}  // namespace byzccl::collective
