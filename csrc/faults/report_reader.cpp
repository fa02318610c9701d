// SPDX-License-Identifier: MIT
#include "csrc/faults/report_reader.hpp"

#include <exception>
#include <utility>

#include "csrc/faults/missed_ranks.hpp"

namespace byzccl::collective {

using Kind = FaultReport::Kind;

ReportReader::ReportReader(Transport& transport, Deadline since, std::chrono::milliseconds timeout)
    : store_(transport.store()),
      n_(transport.size()),
      me_(transport.rank()),
      late_from_(since + timeout),
      timeout_(timeout) {}

void ReportReader::read(Statements& words) {
  for (int rank = 0; rank < n_; ++rank) {
    if (words.fault_reports.contains(rank)) continue;
    if (const std::optional<FaultReport> fault_report = fault_report_of(rank)) {
      words.fault_reports.emplace(rank, *fault_report);
      words.present.erase(rank);  // drop its answer from before it failed
      continue;
    }
    if (const std::optional<Answer> answer = answer_of(rank)) words.add(rank, *answer);
  }
  read_old_answers(words);
}

bool ReportReader::read_again(Statements& words) {
  Statements fresh{{{me_, words.fault_reports.at(me_)}}, {}};
  fresh.ranks_per_voter = words.ranks_per_voter;
  fresh.f = words.f;
  try {
    read(fresh);
  } catch (const std::exception&) {
    words.early = false;
    return false;
  }
  words = std::move(fresh);
  return true;
}

/// A rank may have answered before it failed. That answer says whether it waited, and for whom.
void ReportReader::read_old_answers(Statements& words) {
  if (!anyone_is_called_late(words)) return;
  for (const auto& [rank, report] : words.fault_reports) {
    if (words.awaited.contains(rank)) continue;
    const std::optional<Answer> answer = answer_of(rank);
    if (!answer) continue;
    if (answer->awaited >= 0) words.awaited[rank] = answer->awaited;
    if (!report.after_verdict) continue;
    words.present[rank] = answer->presence;
    words.stuck_on[rank] = answer->stuck_on;
  }
}

std::optional<Answer> ReportReader::answer_of(int rank) {
  return parse_answer(store_.get(presence_key(rank)).value_or(""), n_);
}

std::optional<FaultReport> ReportReader::fault_report_of(int rank) {
  const auto text = store_.get(fault_report_key(rank));
  auto fault_report = text ? parse_fault_report(*text, n_) : std::nullopt;
  if (!fault_report || fault_report->kind != Kind::kTimedOut) return fault_report;
  const Deadline heard = heard_.try_emplace(rank, Clock::now()).first->second;
  if (heard >= late_from_) return fault_report;
  return FaultReport{Kind::kGaveUp,
                     {rank},
                     concat("it called others late before ", in_words(timeout_), " had passed")};
}

}  // namespace byzccl::collective
