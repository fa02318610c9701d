// SPDX-License-Identifier: MIT
// Lets the ranks inspect the model at once, outside of the periodic checks. They wait for each
// other in the store, so a late one does not end their communicator.

#pragma once

#include <byzccl/clock.hpp>
#include <byzccl/pause.hpp>
#include <chrono>
#include <cstdint>
#include <expected>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/inspections/inspection.hpp"
#include "csrc/store/gather.hpp"

namespace byzccl::health {

/// All ranks that arrive get the same result, also if it is that some have not arrived. Only a
/// failure of the store can give one rank another result, which is then a NoResult.
class Meetings {
 public:
  /// The time for which a rank waits in confirm(). The others have just reduced their gradients.
  static constexpr std::chrono::seconds kConfirmationTime{20};

  /// The rank that calls a method.
  struct Member {
    const Monitor& monitor;
    std::vector<int> lost = {};  ///< the ranks that take no part
    /// It may throw anything but Error, which ends the wait.
    std::function<void(Clock::duration)> sleep = pause_for;
  };
  using Merge = std::function<std::string(const TextsByRank& texts)>;
  using Increment = std::function<std::int64_t(const std::string& key)>;

  /// Without a store, each rank meets only itself.
  /// @param store      must outlive it
  /// @param increment  adds one to the decimal number under a key of `store`
  Meetings(recovery::KeyStore* store, Increment increment)
      : store_(store), increment_(std::move(increment)) {}

  /// Returns a new topic. The calls of the ranks with one `purpose` are matched by their order. The
  /// count begins again with each `occasion`, so that a missed call affects no later one. An
  /// occasion must be equal on all ranks, and must not return after another.
  std::string topic(const std::string& occasion, const std::string& purpose);

  /// Returns the lowest rank's `merge` of the texts of all. No earlier call may have had `topic`.
  std::expected<std::string, NoResult> gather(const Member& member, const std::string& topic,
                                              const std::string& own, const Merge& merge,
                                              Clock::duration timeout);
  /// Follows a gather() after which the job may end. The lowest rank returns last, because the
  /// store may end with its process.
  void leave(const Member& member, const std::string& topic) const;
  /// Returns the merged reports, after a leave(). The ranks send their details only if the merge
  /// asks for some.
  Inspected inspect(const Member& member, const std::string& topic, const Inspections& inspections,
                    std::int64_t step, Clock::duration timeout);
  /// Compares the replicas again whose differences wait for an update, and ends their check. If a
  /// rank does not arrive, the check is missed. Returns whether the caller must repair them now.
  bool confirm(const Member& member, const Inspections& inspections,
               Clock::duration timeout = kConfirmationTime);

 private:
  std::string await_result(const Member& member, const std::vector<int>& ranks, StoreGather& posts,
                           const Merge& merge, Clock::duration timeout);

  recovery::KeyStore* store_;
  Increment increment_;
  std::string occasion_;
  std::map<std::string, std::int64_t> held_;  // on that occasion, by purpose
  std::optional<StoreGather> last_;           // the last meeting whose result this rank has merged
};

}  // namespace byzccl::health
