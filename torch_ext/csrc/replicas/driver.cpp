// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/driver.hpp"

#include <string>
#include <utility>
#include <variant>

#include "csrc/health/inspections/earlier_runs.hpp"
#include "csrc/health/monitor.hpp"

namespace byzccl::torch::replicas {

void Driver::after_reduction(health::Monitor& monitor, const health::Step& step, const Loop& loop) {
  using health::LastingNotices;
  for (const health::Finding& finding : sums_.after_step(monitor, step)) {
    const auto* const wrong = std::get_if<health::WrongResult>(&finding);
    if (wrong != nullptr && loop.note_wrong_sum) loop.note_wrong_sum(*wrong);
    monitor.take(health::WrongSums::kName, finding);
  }
  monitor.take_all(health::LostUpdates::kName, lost_.after_step(monitor, step, loop.updates));
  if (loop.stalls.search)
    monitor.take_all(health::Stalls::kName, stalls_.after_step(monitor, step, loop.stalls));
  if (loop.has_shown_overflow)
    monitor.take(LastingNotices::kName, health::Notice{"overflow-shown", step.number});
  monitor.take_all(LastingNotices::kName, lasting_.after_step(monitor, step.number, loop.names_of));
  monitor.take_all(health::CeilingBreaches::kName, ceiling_.after_step(step),
                   /*is_of_subgroup=*/true);
}

health::Inspection Driver::inspection() {
  using health::LostUpdates;
  return health::typed_inspection<LostUpdates::Loss, LostUpdates::Loss>(
      LostUpdates::kName, [this](std::int64_t, std::string&) { return lost_.report(); },
      [](const auto& reports, const health::FetchDetails&) { return LostUpdates::merge(reports); },
      [this](std::int64_t step, const auto& merged) { return lost_.judge(step, merged); });
}

void Driver::resume(const health::Counters& counters) {
  sums_.resume(counters);
  stalls_.resume();
  ceiling_.resume();
}

health::Inspection known_faults_inspection(
    const health::Monitor& monitor, std::function<std::vector<health::Machine>()> all_machines) {
  using health::KnownFaults;
  return health::typed_inspection<KnownFaults::Report, KnownFaults::Merged>(
      KnownFaults::kName,
      [&monitor](std::int64_t, std::string&) { return KnownFaults::report(monitor); },
      [&monitor, all = std::move(all_machines)](const auto& reports, const health::FetchDetails&) {
        return KnownFaults::merge(monitor, reports, all);
      },
      [&monitor](std::int64_t step, const auto& merged) {
        return KnownFaults::judge(monitor, step, merged);
      });
}

}  // namespace byzccl::torch::replicas
