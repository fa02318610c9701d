// SPDX-License-Identifier: MIT
#include "csrc/faults/verdict.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <set>
#include <string_view>

#include "csrc/base/printable.hpp"
#include "csrc/base/rank_lists.hpp"
#include "csrc/faults/accusations.hpp"
#include "csrc/faults/circles.hpp"
#include "csrc/faults/missed_ranks.hpp"
#include "csrc/faults/ranks.hpp"
#include "csrc/faults/store_text.hpp"

namespace byzccl::collective {
namespace {

using Kind = FaultReport::Kind;

bool gave_up(int rank, const Statements& words) {
  const FaultReport* const own = words.report_of(rank);
  return own != nullptr && own->kind == Kind::kGaveUp;
}

/// Whether a verdict that blames `named` may blame `rank` because of an accusation.
bool may_lie(int rank, const std::vector<int>& named, const Statements& words) {
  return std::ranges::any_of(accusations_in(words), [&](const Accusation& accusation) {
    return accusation.explains(rank, named);
  });
}

/// Whether a verdict that blames `named` may blame `rank`, which has answered, for being late.
bool may_be_late(int rank, const std::vector<int>& named, const Statements& words, int n) {
  const std::vector<int> waiting = kept_waiting_by(rank, words);
  return std::ssize(waiting) >= enough_of(n, words) ||
         std::ranges::any_of(waiting, [&](int by) { return contains(named, by); });
}

/// Whether a verdict that blames `named` may blame `rank` as one of too few ranks that call one of
/// them late.
bool may_slander(int rank, const std::vector<int>& named, const Statements& words) {
  return std::ranges::any_of(lateness_disputes_in(words), [&](const LatenessDispute& dispute) {
    return dispute.by == rank && contains(named, dispute.late);
  });
}

/// Whether a verdict may blame `rank`, which is silent. Unless its connections are closed, it may
/// be about to answer: a late rank may just be waiting for another.
bool may_be_silent(int rank, const Statements& words, int me, int n) {
  int lost = 0;
  bool is_missed = false;
  for (const auto& [by, report] : words.fault_reports) {
    const bool is_listed = contains(report.peers, rank);
    const bool is_gone = is_listed && report.kind == Kind::kGone;
    if (is_gone && by == me) return true;
    if (is_gone) ++lost;
    is_missed |= is_gone || report.everybody || (is_listed && report.kind == Kind::kTimedOut);
  }
  return lost >= enough_of(n, words) || (!words.early && is_missed);
}

/// Whether there is a reason to blame `rank` together with `named`. The report of `me` is trusted.
bool is_accused(int rank, const std::vector<int>& named, const Statements& words, int me, int n) {
  if (gave_up(rank, words) || may_lie(rank, named, words)) return true;
  if (is_late_by_admission(rank, words)) return true;
  if (!words.has(rank)) return may_be_silent(rank, words, me, n);
  if (words.answered(rank, Presence::kWaits)) return false;
  return lost_by(rank, words) >= enough_of(n, words) || may_be_late(rank, named, words, n) ||
         contains(kept_waiting_by(rank, words), me) || may_slander(rank, named, words);
}

/// Whether exactly the ranks in `named` form a wait-for cycle.
bool is_circle(const std::vector<int>& named, const Statements& words) {
  return !named.empty() && std::ranges::contains(circles_in(words), named, &Circle::suspects);
}

/// Whether a verdict that blames `named` wrongly spares a violator that `own` reports. Where
/// several ranks may be malicious, a verdict may deal with another one first.
bool spares_violator(const FaultReport& own, const std::vector<int>& named,
                     const Statements& words) {
  if (own.kind != Kind::kLied || contains(named, own.peers.front())) return false;
  return words.f == 1 || std::ranges::none_of(named, [&](int rank) {
           return gave_up(rank, words) || may_lie(rank, named, words);
         });
}

/// A list of suspects is never cut, and leaves room for the message.
std::size_t longest_verdict(std::size_t bytes_of_suspects) {
  return std::max(kMaxText, bytes_of_suspects + kMaxText / 2);
}

}  // namespace

std::string to_text(const Verdict& verdict) {
  std::string text;
  for (const int suspect : verdict.suspects) text += concat(suspect, " ");
  return cut(concat(text, "\n", printable(verdict.message)), longest_verdict(text.size()));
}

std::optional<Verdict> parse_verdict(const std::string& text, int n) {
  std::string_view rest = text;
  std::set<int> suspects;
  while (!rest.starts_with('\n')) {
    const std::optional<int> suspect = take_rank(rest, n);
    if (!suspect || !rest.starts_with(' ')) return std::nullopt;
    rest.remove_prefix(1);
    suspects.insert(*suspect);
  }
  if (text.size() > longest_verdict(text.size() - rest.size())) return std::nullopt;
  return Verdict{{suspects.begin(), suspects.end()}, printable(rest.substr(1))};
}

bool agrees(const Verdict& verdict, const Statements& words, int me, int n) {
  const FaultReport& own = words.fault_reports.at(me);
  const std::vector<int>& named = verdict.suspects;
  if (spares_violator(own, named, words)) return false;
  if (is_circle(named, words)) return true;
  for (const int suspect : named) {
    if (suspect == me || !words.is_examined(suspect)) continue;
    if (!is_accused(suspect, named, words, me, n)) return false;
  }
  if (contains(named, me)) {
    if (own.kind == Kind::kGaveUp) return true;
    // This rank's messages may have been altered in transit.
    if (may_lie(me, named, words)) return true;
    if (own.kind != Kind::kLied && is_late_by_admission(me, words)) return true;
    if (own.kind == Kind::kTimedOut) return may_slander(me, named, words);
    return own.kind != Kind::kLied && may_be_late(me, named, words, n);
  }
  if (own.kind == Kind::kContradicted) return true;  // a verdict may blame fewer ranks
  if (own.kind == Kind::kLied) return true;
  // The verdict's author may have missed a second loss. The survivors find it when they reconnect.
  return !named.empty() || std::ranges::all_of(own.peers, [&](int peer) {
    return words.has(peer) || !words.is_examined(peer);
  });
}

Verdict contested(const Verdict& standing, Verdict own, int me, const JobRanks& job_ranks) {
  std::erase(own.suspects, me);
  own.contested = true;
  own.message = concat(
      "contested: the store says ",
      standing.suspects.empty() ? "nobody" : list_ranks(job_ranks.of_each(standing.suspects)),
      "; this rank saw: ", own.message, "; in the words of the store: ", standing.message);
  return own;
}

}  // namespace byzccl::collective
