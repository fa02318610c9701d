// SPDX-License-Identifier: MIT
// The fault reports and answers that ranks exchange after a failure, and the choice of the ranks to
// blame. All functions are pure; faults.hpp acts on their results.

#pragma once

#include <algorithm>
#include <chrono>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "csrc/base/job_ranks.hpp"

namespace byzccl::collective {

/// The reason why one rank fails, which it writes to the store.
struct FaultReport {
  enum class Kind {
    kTimedOut,      ///< `peers` did not answer in time
    kGone,          ///< the connections to `peers` are closed; `detail` may be NCCL's reason
    kLied,          ///< `peers` broke the protocol: `detail`
    kGaveUp,        ///< the rank itself stopped: `detail`
    kContradicted,  ///< some of `peers` are malicious, but it is unknown which: `detail`
  };

  Kind kind = Kind::kGone;
  /// The first is the peer whose wait failed. A contradiction lists at least two, ascending.
  std::vector<int> peers;
  std::string detail = {};
  bool everybody = false;  ///< also accuses every silent rank, because all ranks were required
  /// A verdict already existed, so `peers` may have been busy with the failure and may have closed
  /// their connections.
  bool after_verdict = false;
  /// Other ranks have kept this rank waiting for long in this call, which explains it if it is
  /// late. The report carries this because the rank may fail before it can say so in an answer.
  bool has_waited = false;
  /// When the rank failed, it had been waiting for one message from the first of `peers` for
  /// time_to_be_stuck(). Never set on a device or in a rendezvous, where a rank waits for several
  /// peers at once.
  bool was_stuck = false;
  bool is_behind = false;  ///< as Answer::is_behind
  /// The rank stopped waiting before its timeout, because another rank had failed. It still calls
  /// `peers` late, unless that failure was a broken connection.
  bool was_interrupted = false;
};

inline bool misses_ranks(const FaultReport& report) {
  return report.kind == FaultReport::Kind::kTimedOut || report.kind == FaultReport::Kind::kGone;
}

/// A report that has too many peers to list accuses every silent rank instead of the last ones.
std::string to_text(const FaultReport& fault_report);
/// Returns nullopt if `text` is not a valid fault report for `n` ranks.
std::optional<FaultReport> parse_fault_report(const std::string& text, int n);

/// FaultReports by the rank that wrote them.
using FaultReports = std::map<int, FaultReport>;

enum class Presence {
  kWaits,  ///< the rank is waiting for another rank, or has just waited for long
  kHere,   ///< the rank is alive and is not waiting for any rank
};

/// The status that a rank which has not failed writes to the store when others have failed.
struct Answer {
  Presence presence = Presence::kHere;
  int awaited = -1;  ///< a rank that has kept this one waiting for at least half of the timeout
  int slowest = -1;  ///< the rank that this one has waited for longest in this call; -1: none
  /// Like `awaited`, but set only while that wait lasts. It is frozen once a verdict exists.
  int stuck_on = -1;
  /// The rank admits that its device has not been seen to reach a call for half of the timeout.
  bool is_behind = false;

  friend bool operator==(const Answer&, const Answer&) = default;
};

std::string to_text(const Answer& answer);
/// Returns nullopt if `text` is not a valid answer for `n` ranks.
std::optional<Answer> parse_answer(const std::string& text, int n);

/// All fault reports and answers of the ranks of a group.
struct Statements {
  FaultReports fault_reports;
  std::map<int, Presence> present;
  bool early = false;                ///< a live rank may not have had time to answer yet
  std::map<int, int> awaited = {};   ///< Answer::awaited by rank, where it is set
  std::map<int, int> slowest = {};   ///< likewise; only displayed, and only if no rank is blamed
  std::map<int, int> stuck_on = {};  ///< from each rank's last answer; -1: not stuck
  std::set<int> behind = {};         ///< the ranks with Answer::is_behind
  int ranks_per_voter = 1;           ///< as in Path
  int f = 1;                         ///< how many ranks may lie together; see Tolerance
  /// If it is not empty, only these ranks and their witnesses were read, so no other can be judged.
  std::set<int> examined = {};
  JobRanks job_ranks = {};  ///< for the explanations

  /// Records the answer of a rank that has not failed.
  void add(int rank, const Answer& answer);
  /// Null if the rank has written no report.
  const FaultReport* report_of(int rank) const {
    return fault_reports.contains(rank) ? &fault_reports.at(rank) : nullptr;
  }
  bool answered(int rank, Presence presence) const {
    return present.contains(rank) && present.at(rank) == presence;
  }
  /// Whether `holds(report)` is true for the report of some rank.
  template <class Predicate>
  bool any_report(const Predicate& holds) const {
    return std::ranges::any_of(fault_reports, holds, &FaultReports::value_type::second);
  }
  bool has(int rank) const { return fault_reports.contains(rank) || present.contains(rank); }
  bool is_examined(int rank) const { return examined.empty() || examined.contains(rank); }
  /// The number of ranks among n that have written neither a report nor an answer.
  int silent(int n) const;
};

/// The ranks among n to blame, ascending; empty if none can be identified. The first of these cases
/// that applies decides:
///
/// 1. Ranks that gave up, or that more than f others contradict or accuse of a violation.
/// 2. The smallest group that must contain a malicious rank (accusations.hpp).
/// 3. Awaited ranks that wrote no report and, if some report says that all ranks were required,
///    every silent rank. A rank that wrote a report or is waiting itself is only a victim.
/// 4. Awaited ranks that did not time out themselves: a rank that wakes up late finds the
///    connections closed.
/// 5. Ranks that admit that their device is behind, and that another rank has timed out on.
/// 6. A rank that has answered and that at most f others call late, together with one accuser
///    (missed_ranks.hpp). In cases 3 and 4, blaming a rank that is not silent takes f + 1 accusers.
/// 7. Ranks that wait for each other in a cycle (circles.hpp).
///
/// If a connection has broken and no rank's timeout has passed, no rank that has answered is blamed
/// for being late, so cases 4 to 7 do not apply.
std::vector<int> suspects_of(const Statements& words, int n);

/// "rank 3 did not answer within 300 s", for the suspects, and the reasons that NCCL has given.
std::string explain_suspects(const std::vector<int>& suspects, const Statements& words,
                             std::chrono::milliseconds timeout);

/// The explanation begins with this if a connection has failed, and no rank is to blame.
inline constexpr std::string_view kBrokenConnection = "a connection between live ranks broke: ";

/// "did not answer within 300 s", or only "did not answer" unless the timeout `has_passed`.
std::string describe_lateness(std::chrono::milliseconds timeout, bool has_passed);

/// "300 s" or "250 ms"
std::string in_words(std::chrono::milliseconds time);

}  // namespace byzccl::collective
