// SPDX-License-Identifier: MIT
#include "csrc/faults/missed_ranks.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <map>

#include "csrc/faults/ranks.hpp"

namespace byzccl::collective {
namespace {

using Kind = FaultReport::Kind;

bool calls_late(const FaultReport& report, int rank) {
  return report.kind == Kind::kTimedOut && !report.after_verdict && contains(report.peers, rank);
}

/// Whether the statements of `rank` contradict `timed_out`, which calls it late: `rank` has
/// answered, and not that it is waiting itself. If `rank` has failed as well, it counts only if it
/// is the first peer of the report and lost a connection before any verdict; the other peers may be
/// late because of the first. A failure after a verdict is caused by that verdict, so the rank's
/// earlier answer counts instead.
bool contradicts(const FaultReport& timed_out, int rank, const Statements& words) {
  const FaultReport* const own = words.report_of(rank);
  if (own == nullptr || own->after_verdict) return words.answered(rank, Presence::kHere);
  return own->kind == Kind::kGone && timed_out.peers.front() == rank;
}

bool is_behind(int rank, const Statements& words) {
  const FaultReport* const own = words.report_of(rank);
  return words.behind.contains(rank) || (own != nullptr && own->is_behind);
}

std::string account_of(int rank, const Statements& words) {
  const FaultReport* const own = words.report_of(rank);
  if (own != nullptr && !own->peers.empty()) {
    return concat("rank ", words.job_ranks.of(own->peers.front()), " closed the connection");
  }
  return "it is there";
}

}  // namespace

std::vector<int> kept_waiting_by(int rank, const Statements& words) {
  std::vector<int> waiting;
  const bool waits = words.answered(rank, Presence::kWaits);
  const FaultReport* const own = words.report_of(rank);
  const bool has_waited = own != nullptr && own->has_waited;
  if (waits || has_waited || words.awaited.contains(rank)) return waiting;
  for (const auto& [by, report] : words.fault_reports) {
    if (by != rank && calls_late(report, rank)) waiting.push_back(by);
  }
  if (waiting.empty()) return waiting;
  for (const auto& [by, awaited] : words.awaited) {
    if (by == rank || awaited != rank) continue;
    const FaultReport* const its = words.report_of(by);
    if (its == nullptr || !calls_late(*its, rank)) waiting.push_back(by);
  }
  return waiting;
}

bool anyone_is_called_late(const Statements& words) {
  return words.any_report([&](const FaultReport& report) {
    return std::ranges::any_of(
        report.peers, [&](int peer) { return words.has(peer) && calls_late(report, peer); });
  });
}

bool is_late_by_admission(int rank, const Statements& words) {
  const auto has_timed_out = [&](const auto& entry) {
    const auto& [by, report] = entry;
    return report.kind == Kind::kTimedOut && !report.after_verdict && !is_behind(by, words) &&
           (report.everybody || contains(report.peers, rank));
  };
  return is_behind(rank, words) && std::ranges::any_of(words.fault_reports, has_timed_out);
}

int lost_by(int rank, const Statements& words) {
  return static_cast<int>(
      std::count_if(words.fault_reports.begin(), words.fault_reports.end(), [&](const auto& entry) {
        const auto& [by, report] = entry;
        return by != rank && report.kind == Kind::kGone && !report.after_verdict &&
               contains(report.peers, rank);
      }));
}

std::vector<int> LatenessDispute::suspects() const {
  return {std::min(late, by), std::max(late, by)};
}

std::vector<LatenessDispute> lateness_disputes_in(const Statements& words) {
  std::vector<LatenessDispute> disputes;
  std::map<int, int> counts;  // Thousands of ranks may call the same one late.
  for (const auto& [by, report] : words.fault_reports) {
    for (const int peer : report.peers) {
      if (!calls_late(report, peer) || !contradicts(report, peer, words)) continue;
      if (!counts.contains(peer)) {
        counts[peer] = static_cast<int>(kept_waiting_by(peer, words).size());
      }
      const int accusers = counts[peer];
      if (accusers > 0 && accusers <= words.f) disputes.push_back({peer, by});
    }
  }
  return disputes;
}

bool may_be_decided(const std::vector<int>& suspects, const Statements& words) {
  return std::ranges::any_of(lateness_disputes_in(words), [&](const LatenessDispute& dispute) {
    const FaultReport& accusation = words.fault_reports.at(dispute.by);
    const auto may_confirm = [&](const auto& entry) {
      const auto& [rank, presence] = entry;
      return presence == Presence::kWaits &&
             (!words.awaited.contains(rank) || calls_late(accusation, rank));
    };
    return dispute.suspects() == suspects && std::ranges::any_of(words.present, may_confirm);
  });
}

std::string explain(const LatenessDispute& dispute, const Statements& words,
                    std::chrono::milliseconds timeout) {
  const bool has_passed = !words.fault_reports.at(dispute.by).was_interrupted;
  const int late = words.job_ranks.of(dispute.late);
  return concat("rank ", words.job_ranks.of(dispute.by), " says that rank ", late, " ",
                describe_lateness(timeout, has_passed), "; rank ", late, " says that ",
                account_of(dispute.late, words));
}

}  // namespace byzccl::collective
