// SPDX-License-Identifier: MIT
#include <byzccl/meeting_failure.hpp>

#include "csrc/faults/faults.hpp"

namespace byzccl {
namespace {

using collective::FaultReport;

FaultReport fault_report_of(const MeetingFailure& seen, int rank) {
  switch (seen.kind) {
    case MeetingFailure::Kind::kBrokeProtocol:
      return {FaultReport::Kind::kLied, {seen.peer}, seen.detail};
    case MeetingFailure::Kind::kGaveUp:
      return {FaultReport::Kind::kGaveUp, {rank}, seen.detail};
    case MeetingFailure::Kind::kFoundFailing:
      return {FaultReport::Kind::kGone, {}, {}, true};
    case MeetingFailure::Kind::kTimedOut:
      break;
  }
  return {FaultReport::Kind::kTimedOut, seen.missed, {}, true};
}

}  // namespace

TransportError agree_on_failure(Transport& transport, const MeetingFailure& seen,
                                std::chrono::milliseconds timeout, const std::string& context) {
  const FaultReport fault_report = fault_report_of(seen, transport.rank());
  if (seen.kind == MeetingFailure::Kind::kFoundFailing && !seen.missed.empty()) {
    collective::answer(transport, {collective::Presence::kWaits, seen.missed.front()});
  }
  const collective::Witness witness{
      .seen = fault_report, .f = seen.f, .job_ranks = JobRanks(seen.job_ranks)};
  return collective::judge(transport, witness, timeout, context);
}

void announce_failure(Transport& transport, const std::string& reason) noexcept {
  collective::announce(transport, reason);
}

std::vector<std::string> keys_of_failure(Transport& transport) {
  if (!collective::somebody_failed(transport)) return {};
  return collective::failure_keys(transport.size());
}

}  // namespace byzccl
