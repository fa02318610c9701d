// SPDX-License-Identifier: MIT
// Failing ranks tell each other what they saw, and find the rank to blame. Pure functions;
// faults.hpp acts on them.

#pragma once

#include <chrono>
#include <map>
#include <optional>
#include <string>
#include <vector>

namespace byzccl::collective {

/// Why one rank fails, as it writes on the store.
struct FaultReport {
  enum class Kind {
    kTimedOut,      ///< `peers` did not answer in time
    kGone,          ///< the connections to `peers` are closed
    kLied,          ///< `peers` broke the protocol: `detail`
    kGaveUp,        ///< the rank itself stopped: `detail`
    kContradicted,  ///< some of `peers` lie, it is not known which: `detail`
  };

  Kind kind = Kind::kGone;
  std::vector<int> peers;  ///< the first is the one whose wait failed; of a contradiction two
                           ///< at least, ascending
  std::string detail = {};
  bool everybody = false;  ///< and any other rank that says nothing: all must be there
  /// A verdict stood by then. So `peers` may have been judging, and have closed their connections.
  bool after_verdict = false;
  /// Others have kept this rank waiting long in this call: if it is late, that is why. It may fail
  /// before it can answer so.
  bool has_waited = false;
  /// When it failed, it had been waiting for one message of the first of `peers` for
  /// time_to_be_stuck(). Never on a device, nor at a meeting: there it waits for several at once.
  bool was_stuck = false;
};

inline bool misses_ranks(const FaultReport& report) {
  return report.kind == FaultReport::Kind::kTimedOut || report.kind == FaultReport::Kind::kGone;
}

std::string to_text(const FaultReport& fault_report);
/// Nothing if `text` is no fault report among `n` ranks.
std::optional<FaultReport> parse_fault_report(const std::string& text, int n);

/// FaultReports by the rank that wrote them.
using FaultReports = std::map<int, FaultReport>;

enum class Presence {
  kWaits,  ///< it waits for another rank itself, or has just done so for long
  kHere,   ///< it lives, and waits for nobody
};

/// The answer of a rank that has not failed when others have.
struct Answer {
  Presence presence = Presence::kHere;
  int awaited = -1;  ///< a rank that has kept it waiting for half of the time limit at least
  int slowest = -1;  ///< the rank that it has waited for longest in this call; -1: none
  /// Like `awaited`, but only as long as that wait lasts, or until a verdict stands.
  int stuck_on = -1;

  friend bool operator==(const Answer&, const Answer&) = default;
};

std::string to_text(const Answer& answer);
/// Nothing if `text` is not the answer of one among `n` ranks.
std::optional<Answer> parse_answer(const std::string& text, int n);

/// All that the ranks of a group have said.
struct Statements {
  FaultReports fault_reports;
  std::map<int, Presence> present;
  bool early = false;               ///< a rank that lives may not have had the time to say anything
  std::map<int, int> awaited = {};  ///< by the ranks that answered so
  std::map<int, int> slowest = {};  ///< likewise; only shown, and only if nobody is named
  std::map<int, int> stuck_on = {};  ///< by the last answer of each; -1: on nobody

  /// Takes in the answer of a rank that has not failed.
  void add(int rank, const Answer& answer);
  bool has(int rank) const { return fault_reports.contains(rank) || present.contains(rank); }
  /// Ranks among n that have said nothing.
  int silent(int n) const;
};

/// The ranks among n to blame, ascending; empty if nobody can be named.
///
/// Ranks that gave up, or lied as two others say, come before all others; then the smallest group
/// in which somebody lies (accusations.hpp). Otherwise a rank that wrote a fault report, or waits
/// itself, is only a victim: blame the awaited ranks that posted no report and, where somebody
/// knows that all must be there, every silent rank. If all awaited ranks are victims, blame those
/// that did not time out themselves: a rank that woke up late finds the connections closed. One
/// that has said anything is called late by two others, or named with the one that does
/// (missed_ranks.hpp). Last of all come ranks that wait for each other (circles.hpp).
std::vector<int> suspects_of(const Statements& words, int n);

/// "rank 3 did not answer within 300 s", for every suspect.
std::string explain_suspects(const std::vector<int>& suspects, const Statements& words,
                             std::chrono::milliseconds timeout);

/// "300 s" or "250 ms"
std::string in_words(std::chrono::milliseconds time);

}  // namespace byzccl::collective
