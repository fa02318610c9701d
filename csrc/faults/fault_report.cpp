// SPDX-License-Identifier: MIT
#include "csrc/faults/fault_report.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <set>
#include <string_view>
#include <utility>

#include "csrc/base/printable.hpp"
#include "csrc/base/rank_lists.hpp"
#include "csrc/faults/accusations.hpp"
#include "csrc/faults/circles.hpp"
#include "csrc/faults/missed_ranks.hpp"
#include "csrc/faults/ranks.hpp"
#include "csrc/faults/store_text.hpp"

namespace byzccl::collective {
namespace {

using std::chrono::milliseconds;
using Kind = FaultReport::Kind;

/// The letter that encodes each kind in the store, in the order of the enum.
constexpr std::string_view kKindLetters = "tglac";
constexpr char kEverybody = '*';
/// The flag characters that may follow the peers, in this order.
constexpr std::pair<char, bool FaultReport::*> kSigns[] = {
    {kEverybody, &FaultReport::everybody}, {'!', &FaultReport::after_verdict},
    {'~', &FaultReport::has_waited},       {'>', &FaultReport::was_stuck},
    {'<', &FaultReport::is_behind},        {'?', &FaultReport::was_interrupted}};
constexpr std::string_view kWaits = "waits";
constexpr std::string_view kHere = "here";
constexpr std::string_view kAwaited = " ";
constexpr std::string_view kSlowest = ", longest for ";
constexpr std::string_view kStuckOn = ", stuck on ";
constexpr std::string_view kBehind = ", behind";

/// So many ranks of six digits fit into kMaxText.
constexpr std::size_t kMostPeers = 512;

/// The ranks that have written no report, and that others are still waiting for. If a rank has
/// answered, the claim of f other ranks that it disconnected or was late is not enough.
std::set<int> still_missed(const Statements& words, int n, bool counts_lateness) {
  std::vector<bool> is_listed(n);
  bool everybody = false;
  for (const auto& [rank, report] : words.fault_reports) {
    for (const int peer : report.peers) is_listed.at(peer) = true;
    everybody = everybody || report.everybody;
  }
  const auto is_missed = [&](int rank) {
    if (!words.present.contains(rank)) return everybody || is_listed[rank];
    if (!is_listed[rank] || words.answered(rank, Presence::kWaits)) return false;
    return lost_by(rank, words) >= enough_of(n, words) ||
           (counts_lateness && std::ssize(kept_waiting_by(rank, words)) >= enough_of(n, words));
  };
  std::set<int> missed;
  for (int rank = 0; rank < n; ++rank) {
    if (words.is_examined(rank) && !words.fault_reports.contains(rank) && is_missed(rank)) {
      missed.insert(rank);
    }
  }
  return missed;
}

/// The ranks that woke up late: enough others timed out on them, but their own report is not a
/// timeout. No rank is silent here, so each rank that was awaited first has reported or is waiting.
std::set<int> woken_late(const Statements& words, int n) {
  std::set<int> suspects;
  for (const auto& [rank, report] : words.fault_reports) {
    if (report.kind == Kind::kTimedOut && !report.peers.empty()) suspects.insert(report.peers[0]);
  }
  std::erase_if(suspects, [&](int rank) {
    const FaultReport* const its = words.report_of(rank);
    return its == nullptr || its->kind == Kind::kTimedOut ||
           std::ssize(kept_waiting_by(rank, words)) < enough_of(n, words);
  });
  return suspects;
}

/// What the reports say about `suspect`, such as "closed the connection".
std::string fault_of(int suspect, const Statements& words, milliseconds timeout) {
  bool is_gone = false;
  bool is_late = false;
  bool all_waited = false;
  bool has_passed = false;
  for (const auto& [rank, report] : words.fault_reports) {
    const bool is_listed = contains(report.peers, suspect);
    if (is_listed && report.kind == Kind::kLied) return "broke the protocol: " + report.detail;
    is_gone |= is_listed && report.kind == Kind::kGone;
    is_late |= is_listed && report.kind == Kind::kTimedOut;
    all_waited |= report.everybody && report.kind == Kind::kTimedOut;
    has_passed |= report.kind == Kind::kTimedOut && !report.was_interrupted;
  }
  const FaultReport* const own = words.report_of(suspect);
  if (own != nullptr && own->kind == Kind::kGaveUp) return "gave up: " + own->detail;
  if (is_late || (all_waited && !is_gone)) {
    return concat(
        describe_lateness(timeout, has_passed),
        is_late_by_admission(suspect, words) ? ", and says that its device is behind" : "");
  }
  return is_gone ? "closed the connection" : "fell silent";
}

/// "on rank 2, a message of NCCL failed: ...", for the first few ranks that have such a reason.
std::string network_reasons(const Statements& words) {
  constexpr int kMostReasons = 4;
  std::string text;
  int count = 0;
  for (const auto& [rank, report] : words.fault_reports) {
    if (report.kind != Kind::kGone || report.detail.empty() || ++count > kMostReasons) continue;
    text +=
        concat(text.empty() ? "" : "; ", "on rank ", words.job_ranks.of(rank), ", ", report.detail);
  }
  if (count > kMostReasons) text += concat("; in all, ", count, " ranks have such errors");
  return text;
}

/// Whether two ranks have each seen their connection to the other close.
bool have_lost_each_other(const Statements& words) {
  const auto has_lost = [&](int rank, int peer) {
    const FaultReport* const report = words.report_of(rank);
    return report != nullptr && report->kind == Kind::kGone && contains(report->peers, peer);
  };
  return std::ranges::any_of(words.fault_reports, [&](const auto& entry) {
    return std::ranges::any_of(entry.second.peers, [&](int peer) {
      return peer != entry.first && has_lost(entry.first, peer) && has_lost(peer, entry.first);
    });
  });
}

/// Whether a connection broke, and no rank's timeout passed before the verdict. The ranks that
/// report a timeout were then only interrupted, and the peers that they list need not be late.
bool began_with_broken_connection(const Statements& words) {
  const bool has_timeout = words.any_report([](const FaultReport& report) {
    return report.kind == Kind::kTimedOut && !report.was_interrupted && !report.after_verdict;
  });
  const bool has_network_error = words.any_report([](const FaultReport& report) {
    return report.kind == Kind::kGone && !report.detail.empty() && !report.after_verdict;
  });
  return !has_timeout && (has_network_error || have_lost_each_other(words));
}

}  // namespace

std::string describe_lateness(milliseconds timeout, bool has_passed) {
  return has_passed ? "did not answer within " + in_words(timeout) : "did not answer";
}

std::string in_words(milliseconds time) {
  if (time.count() % 1000 == 0) return concat(time.count() / 1000, " s");
  return concat(time.count(), " ms");
}

std::string to_text(const FaultReport& fault_report) {
  std::string text(1, kKindLetters[static_cast<std::size_t>(fault_report.kind)]);
  FaultReport written = fault_report;
  if (misses_ranks(written) && written.peers.size() > kMostPeers) {
    written.peers.resize(kMostPeers);
    written.everybody = true;
  }
  text += listed(written.peers, ",");
  for (const auto& [sign, holds] : kSigns) {
    if (written.*holds) text += sign;
  }
  return cut(concat(text, " ", printable(fault_report.detail)), kMaxText);
}

std::optional<FaultReport> parse_fault_report(const std::string& text, int n) {
  std::string_view rest = text;
  if (rest.empty() || rest.size() > kMaxText) return std::nullopt;
  const std::size_t kind = kKindLetters.find(rest.front());
  if (kind == std::string_view::npos) return std::nullopt;
  rest.remove_prefix(1);
  FaultReport fault_report{static_cast<Kind>(kind), {}};
  while (!rest.starts_with(kEverybody) && !rest.starts_with(' ')) {
    const std::optional<int> peer = take_rank(rest, n);
    if (!peer || contains(fault_report.peers, *peer)) return std::nullopt;
    fault_report.peers.push_back(*peer);
    if (!rest.starts_with(',')) break;
    rest.remove_prefix(1);
  }
  for (const auto& [sign, holds] : kSigns) {
    fault_report.*holds = rest.starts_with(sign);
    if (fault_report.*holds) rest.remove_prefix(1);
  }
  if (!rest.starts_with(' ') || (fault_report.peers.empty() && !fault_report.everybody)) {
    return std::nullopt;
  }
  const std::vector<int>& peers = fault_report.peers;
  if (fault_report.kind == Kind::kLied && (peers.size() != 1 || fault_report.everybody)) {
    return std::nullopt;
  }
  if (fault_report.kind == Kind::kContradicted &&
      (peers.size() < 2 || fault_report.everybody || !std::is_sorted(peers.begin(), peers.end()))) {
    return std::nullopt;
  }
  fault_report.detail = printable(rest.substr(1));
  return fault_report;
}

std::string to_text(const Answer& answer) {
  std::string text(answer.presence == Presence::kWaits ? kWaits : kHere);
  if (answer.awaited >= 0) text += concat(kAwaited, answer.awaited);
  if (answer.slowest >= 0) text += concat(kSlowest, answer.slowest);
  if (answer.stuck_on >= 0) text += concat(kStuckOn, answer.stuck_on);
  if (answer.is_behind) text += kBehind;
  return text;
}

std::optional<Answer> parse_answer(const std::string& text, int n) {
  std::string_view rest = text;
  const auto takes = [&](std::string_view word) {
    const bool is_there = rest.starts_with(word);
    if (is_there) rest.remove_prefix(word.size());
    return is_there;
  };
  const bool waits = takes(kWaits);
  if (!waits && !takes(kHere)) return std::nullopt;
  const std::optional<int> awaited = waits && takes(kAwaited) ? take_rank(rest, n) : -1;
  const std::optional<int> slowest = takes(kSlowest) ? take_rank(rest, n) : -1;
  const std::optional<int> stuck_on = waits && takes(kStuckOn) ? take_rank(rest, n) : -1;
  const bool is_behind = takes(kBehind);
  if (!awaited || !slowest || !stuck_on || !rest.empty()) return std::nullopt;
  return Answer{waits ? Presence::kWaits : Presence::kHere, *awaited, *slowest, *stuck_on,
                is_behind};
}

void Statements::add(int rank, const Answer& answer) {
  present[rank] = answer.presence;
  if (answer.awaited >= 0) awaited[rank] = answer.awaited;
  if (answer.slowest >= 0) slowest[rank] = answer.slowest;
  stuck_on[rank] = answer.stuck_on;
  if (answer.is_behind) behind.insert(rank);
}

int Statements::silent(int n) const {
  int count = 0;
  for (int rank = 0; rank < n; ++rank) count += has(rank) ? 0 : 1;
  return count;
}

std::vector<int> suspects_of(const Statements& words, int n) {
  std::set<int> suspects;
  for (const auto& [rank, fault_report] : words.fault_reports) {
    if (fault_report.kind == Kind::kGaveUp) suspects.insert(rank);
  }
  const std::vector<Accusation> accusations = accusations_in(words);
  for (const Accusation& accusation : accusations) {
    const std::vector<int> ranks = accusation.suspects();
    if (ranks.size() == 1) suspects.insert(ranks.front());
  }
  if (suspects.empty() && !accusations.empty()) return accusations.front().suspects();
  const bool counts_lateness = !began_with_broken_connection(words);
  if (suspects.empty()) suspects = still_missed(words, n, counts_lateness);
  if (!counts_lateness) return {suspects.begin(), suspects.end()};
  if (suspects.empty()) suspects = woken_late(words, n);
  if (suspects.empty()) {
    for (int rank = 0; rank < n; ++rank) {
      if (is_late_by_admission(rank, words)) suspects.insert(rank);
    }
  }
  if (!suspects.empty()) return {suspects.begin(), suspects.end()};
  const std::vector<LatenessDispute> disputes = lateness_disputes_in(words);
  if (!disputes.empty()) return disputes.front().suspects();
  const std::vector<Circle> circles = circles_in(words);
  return circles.empty() ? std::vector<int>{} : circles.front().suspects();
}

std::string explain_suspects(const std::vector<int>& suspects, const Statements& words,
                             milliseconds timeout) {
  const std::vector<Accusation> accusations = accusations_in(words);
  for (const Accusation& accusation : accusations) {
    if (accusation.peers == suspects) return accusation.explanation;
    if (accusation.suspects() != suspects) continue;
    return concat(accusation.explanation, "; or rank ", words.job_ranks.of(accusation.by.front()),
                  accusation.by.size() == 1 ? ", which alone says so" : ", which too few confirm",
                  ", is wrong");
  }
  if (accusations.empty()) {
    for (const LatenessDispute& dispute : lateness_disputes_in(words)) {
      if (dispute.suspects() == suspects) return explain(dispute, words, timeout);
    }
    for (const Circle& circle : circles_in(words)) {
      if (circle.suspects() == suspects) return explain(circle, words.job_ranks);
    }
  }
  std::string text;
  for (const int suspect : suspects) {
    if (text.size() > kMaxText / 4) {
      text += concat("; in all, ", suspects.size(), " ranks are to blame");
      break;
    }
    text += concat(text.empty() ? "" : "; ", "rank ", words.job_ranks.of(suspect), " ",
                   fault_of(suspect, words, timeout));
  }
  if (const std::string reasons = network_reasons(words); !reasons.empty()) {
    return text.empty() ? concat(kBrokenConnection, reasons) : concat(text, "; ", reasons);
  }
  if (!text.empty()) return text;
  for (const auto& [rank, fault_report] : words.fault_reports) {
    const bool known = !fault_report.peers.empty();
    text += concat(
        text.empty() ? "" : "; ", "rank ", words.job_ranks.of(rank), " lost ",
        known ? concat("rank ", words.job_ranks.of(fault_report.peers.front())) : "some rank");
  }
  // A rank that is repeatedly a little late never times out itself, but makes others time out.
  for (const auto& [rank, slowest] : words.slowest) {
    text += concat("; rank ", words.job_ranks.of(rank), " has waited longest for rank ",
                   words.job_ranks.of(slowest));
  }
  return have_lost_each_other(words) ? concat(kBrokenConnection, text) : text;
}

}  // namespace byzccl::collective
