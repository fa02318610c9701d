// SPDX-License-Identifier: MIT
#include "csrc/faults/report_reader.hpp"

#include <exception>
#include <utility>

#include "csrc/faults/large_groups.hpp"
#include "csrc/faults/missed_ranks.hpp"

namespace byzccl::collective {

using Kind = FaultReport::Kind;

ReportReader::ReportReader(Transport& transport, Deadline since, std::chrono::milliseconds timeout)
    : transport_(transport),
      n_(transport.size()),
      me_(transport.rank()),
      late_from_(since + timeout),
      timeout_(timeout) {}

void ReportReader::read(Statements& words, std::function<void()> interrupt) {
  interrupt_ = std::move(interrupt);
  for (int rank = 0; rank < n_; ++rank) read_rank(rank, words);
  if (anyone_is_called_late(words)) read_old_answers(words);
}

void ReportReader::read_rank(int rank, Statements& words) {
  if (words.fault_reports.contains(rank)) return;
  if (const std::optional<FaultReport> fault_report = fault_report_of(rank)) {
    words.fault_reports.emplace(rank, *fault_report);
    words.present.erase(rank);  // drop its answer from before it failed
  } else if (const std::optional<Answer> answer = answer_of(rank)) {
    words.add(rank, *answer);
  }
}

bool ReportReader::read_again(Statements& words) {
  return replace(words, [&](Statements& fresh) { read(fresh); });
}

bool ReportReader::read_sample(Statements& words, const std::vector<int>& suspects) {
  interrupt_ = nullptr;
  return replace(words, [&](Statements& fresh) {
    Sample sample = sample_for(transport_, suspects, fresh.fault_reports.at(me_));
    fresh.examined = sample.examined;
    sample.witnesses.merge(sample.examined);
    for (const int rank : sample.witnesses) read_rank(rank, fresh);
    read_old_answers(fresh);
  });
}

bool ReportReader::replace(Statements& words, const std::function<void(Statements&)>& fill) const {
  Statements fresh{{{me_, words.fault_reports.at(me_)}}, {}};
  fresh.ranks_per_voter = words.ranks_per_voter;
  fresh.f = words.f;
  try {
    fill(fresh);
  } catch (const std::exception&) {
    words.early = false;
    return false;
  }
  words = std::move(fresh);
  return true;
}

/// A rank may have answered before it failed. That answer says whether it waited, and for whom.
void ReportReader::read_old_answers(Statements& words) {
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

std::optional<std::string> ReportReader::get(const std::string& key) {
  constexpr int kRequestsPerInterrupt = 256;
  if (interrupt_ && ++requests_ % kRequestsPerInterrupt == 0) interrupt_();
  return transport_.store().get(key);
}

std::optional<Answer> ReportReader::answer_of(int rank) {
  return parse_answer(get(presence_key(rank)).value_or(""), n_);
}

std::optional<FaultReport> ReportReader::fault_report_of(int rank) {
  const auto text = get(fault_report_key(rank));
  auto fault_report = text ? parse_fault_report(*text, n_) : std::nullopt;
  if (!fault_report || fault_report->kind != Kind::kTimedOut) return fault_report;
  const Deadline heard = heard_.try_emplace(rank, Clock::now()).first->second;
  if (heard >= late_from_) return fault_report;
  return FaultReport{Kind::kGaveUp,
                     {rank},
                     concat("it called others late before ", in_words(timeout_), " had passed")};
}

}  // namespace byzccl::collective
