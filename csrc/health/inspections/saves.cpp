// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/saves.hpp"

#include <algorithm>
#include <cstddef>
#include <cstdlib>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// Calls are frequent if more updates than this have one beyond those that have none, or if one
/// update has more of them.
constexpr std::int64_t kMostSearchedCalls = 16;
/// Among frequent calls, a search is followed by a pause that is so many times as long.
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

bool Saves::Calls::are_frequent(std::int64_t now) {
  if (update != now) {
    const std::int64_t without = update ? std::abs(now - *update) - 1 : 0;
    excess = std::clamp<std::int64_t>(excess + 1 - without, 0, 2 * kMostSearchedCalls);
    update = now;
    of_update = 0;
  }
  return std::max(excess, ++of_update) > kMostSearchedCalls;
}

std::optional<std::int64_t> Saves::before_save(Monitor& monitor, const Save& save,
                                               const std::function<std::optional<Damage>()>& search,
                                               const std::function<Sums(bool may_wait)>& sums) {
  const bool is_told = monitor.has_refused_save() || (monitor.has_stopped() && save.may_be_load);
  const bool may_stop = monitor.settings().on_fault != OnFault::kWarn && !is_told;
  if (may_stop) monitor.stop_if_damaged(/*is_save=*/true);
  monitor.warn_of_save();

  Calls& calls = calls_.at(static_cast<std::size_t>(save.part));
  const Clock::time_point start = Clock::now();
  const bool is_due = is_told || !calls.are_frequent(save.update) || start >= calls.next_search;
  const std::optional<std::int64_t> wrong = report_wrong_sum(monitor, sums(is_due), may_stop);
  if (!is_due || is_told) return wrong;
  // Damage that is on record by now is damage that the program has accepted.
  const bool searches = may_stop && monitor.record().damage().count(kFiniteValues) == 0;
  const std::optional<Damage> damage = searches ? search() : std::nullopt;
  const Clock::time_point end = Clock::now();
  calls.next_search = end + kPauseOfSearch * (end - start);

  const Ranks& ranks = monitor.ranks();
  if (!damage || !damage->is_ruin(ranks.speaks()) || !damage->can_last(monitor)) return wrong;
  calls.next_search = end;  // The next step's save must not pass unsearched.
  monitor.stop_save(damage->notice(save.step, ranks.name({ranks.own}), "save"));
}

}  // namespace byzccl::health
