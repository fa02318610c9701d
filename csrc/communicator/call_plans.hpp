// SPDX-License-Identifier: MIT
// The calls on which the ranks have already agreed (CommunicatorOptions::planned). All ranks add
// the same plans in the same order, so a plan's number means the same on all of them.

#pragma once

#include <deque>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/base/job_ranks.hpp"
#include "csrc/collective/agreement/header.hpp"

namespace byzccl {

/// The outcome of one header exchange.
struct CallPlan {
  std::vector<collective::Header> headers;
  std::vector<collective::Header> member_headers;  ///< those within this rank's voter
  bool last = false;                               ///< as Agreement::last
  bool takes_summaries = false;                    ///< as Reduction::takes_summaries()
  bool takes_measures = false;  ///< as Reduction::takes_measures(), if it takes summaries
  bool has_device_data =
      false;                  ///< the devices exchange its weights or compare its previous output
  bool defers_check = false;  ///< as LaunchedPlan::is_deferred
  unsigned number = 0;        ///< counted from 1
};

class CallPlans {
 public:
  /// The position in an exchange: 0 at its beginning, then the number of the latest plan, and
  /// nothing after a bucket without one. A bucket's work depends on the buckets before it.
  using Position = std::optional<unsigned>;

  /// Returns the plan of the call that this rank declares by `own`, or null.
  const CallPlan* find(Position position, const collective::Header& own) const;
  /// Keeps an agreement unless the hosts need data of its step, such as weights, or there are too
  /// many. Returns the position after it.
  Position add(Position position, const collective::Header& own, CallPlan plan);

  /// Says which ranks have launched which call. @param numbers  [ranks] untrusted
  std::string describe_mismatch(std::span<const unsigned> numbers, const JobRanks& job_ranks) const;

 private:
  using Key = std::pair<unsigned, std::string>;
  static Key key_of(unsigned position, collective::Header own);
  std::string describe(unsigned number) const;

  std::deque<CallPlan> plans_;
  std::map<Key, const CallPlan*> by_call_;
};

}  // namespace byzccl
