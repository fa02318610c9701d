// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/saves.hpp"

#include <algorithm>
#include <utility>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// So many calls after an update search the model, or just one if the update before had calls too.
constexpr std::int64_t kMostSearchedCalls = 16;
/// Before any further search, there is a pause that is so many times as long as the last one.
constexpr int kPauseOfSearch = 99;

std::optional<std::int64_t> report_wrong_sum(Monitor& monitor, const Saves::Sums& sums,
                                             bool may_stop) {
  const auto kept = std::ranges::find_if(
      sums, [](const auto& each) { return each.second.is_wrong() && !each.second.discarded; });
  if (kept == sums.end()) return std::nullopt;
  const Notice notice{.code = "saving-after-wrong-sum",
                      .step = kept->first,
                      .values = {{"who", monitor.ranks().name({monitor.ranks().own})},
                                 {"case", may_stop ? "refused" : "saved"}}};
  if (may_stop) monitor.stop_save(notice, "collective");
  if (!monitor.record().wrong_since()) monitor.reporter().tell_own_damage(notice);
  return kept->first;
}

}  // namespace

bool Saves::is_due(const Save& save) {
  if (update_ != save.update) {
    free_searches_ = update_ == save.update - 1 ? 1 : kMostSearchedCalls;
    update_ = save.update;
    has_reported_ = false;
  }
  return free_searches_-- > 0 || save.is_certain || Clock::now() >= next_search_;
}

std::optional<std::int64_t> Saves::before_save(Monitor& monitor, const Save& save,
                                               const std::function<std::optional<Damage>()>& search,
                                               const std::function<Sums(bool may_wait)>& sums) {
  const bool stops = monitor.settings().on_fault != OnFault::kWarn;
  const bool may_stop = stops && !monitor.is_damage_allowed();
  if (may_stop) monitor.stop_if_damaged(/*is_save=*/true);
  monitor.warn_of_save();
  monitor.reporter().log_search();

  const bool is_due = this->is_due(save);
  const Clock::time_point start = Clock::now();
  if (is_due) next_search_ = start;  // Unless this call finds nothing, the next one is due too.
  const std::optional<std::int64_t> wrong = report_wrong_sum(monitor, sums(is_due), may_stop);
  if (!is_due) return wrong;
  // Damage that is on record by now is damage that the program has accepted.
  const bool searches =
      (stops || save.is_certain) && monitor.record().damage().count(kFiniteValues) == 0;
  const std::optional<Damage> damage = searches ? search() : std::nullopt;
  const Ranks& ranks = monitor.ranks();
  if (damage && damage->is_ruin(ranks.speaks()) && damage->can_last(monitor)) {
    const std::string who = ranks.name({ranks.own});
    if (may_stop) monitor.stop_save(damage->notice(save.step, who, "refused"));
    if (!std::exchange(has_reported_, true))
      monitor.reporter().tell_own_damage(damage->notice(save.step, who, "saved"));
  } else if (!wrong) {
    const Clock::time_point end = Clock::now();
    next_search_ = end + kPauseOfSearch * (end - start);
  }
  return wrong;
}

}  // namespace byzccl::health
