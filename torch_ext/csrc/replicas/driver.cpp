// SPDX-License-Identifier: MIT
// The language may replace the Outliers whenever it runs, so a call of theirs holds its own
// pointer.

#include "torch_ext/csrc/replicas/driver.hpp"

#include <algorithm>
#include <ranges>
#include <utility>
#include <variant>

namespace byzccl::torch::replicas {

using health::GuardNotices;
using health::LastingNotices;
using health::LostUpdates;
using health::Outliers;
using health::RepeatedFailures;
using health::Stalls;

Driver::Driver(health::Ranks ranks, bool enforces)
    : enforces_(enforces),
      monitor_(*this, std::move(ranks)),
      lasting_(enforces),
      guard_notices_(enforces) {}

void Driver::follow(std::shared_ptr<NonFiniteGradients> gradients) {
  gradients_.push_back(std::move(gradients));
}

GuardedUpdates& Driver::guard() { return guard_ ? *guard_ : guard_.emplace(enforces_); }

// Before a pass

void Driver::handle_faulty_devices() {
  // The handler may release a device, or call this function.
  for (auto all = monitor_.before_action(); !all.empty(); all = monitor_.before_action()) {
    monitor_.verdicts().note_handled(all.front());
    on_faulty_device(all.front());
  }
}

bool Driver::refuses_repeats() const {
  return monitor_.settings().on_fault == health::OnFault::kThrowIfDamaged;
}

void Driver::before_pass() {
  handle_faulty_devices();
  if (has_asked_) {
    monitor_.take_all(RepeatedFailures::kName, failures_.before_action(monitor_));
  } else if (refuses_repeats() && knows_start()) {
    has_asked_ = true;
    if (const auto own = start())
      monitor_.take_all(RepeatedFailures::kName, failures_.ask(monitor_, *own));
  }
  const bool stops = !monitor_.record().causes(monitor_.settings().on_fault).empty();
  monitor_.act(/*may_stop=*/!stops || !delays_stop());
}

void Driver::before_stop(std::int64_t step) {
  if (const auto own = refuses_repeats() ? start() : std::nullopt)
    monitor_.take_all(RepeatedFailures::kName, failures_.before_stop(monitor_, step, *own));
}

std::vector<int> Driver::release(std::int64_t row, std::int64_t step) {
  if (row == health::kNoRank && monitor_.verdicts().release_collective()) {
    monitor_.reporter().write("continued", {{"step", step}});
    return {};
  }
  const std::shared_ptr<Outliers> outliers = outliers_;
  const health::Voters voters = outliers ? outliers->voters() : health::voters_of(monitor_.ranks());
  BYZCCL_CHECK(row >= 0 && row < voters.size(), "there is no ", voters.kind, " ", row, ", only ",
               voters.size(), " ", voters.kind, "s");
  const auto voter = static_cast<int>(row);
  include(voter);
  if (outliers) outliers->release(voter);
  std::vector<int> members = voters.ranks_of(voter);
  for (const int member : members) monitor_.verdicts().release(member);
  monitor_.reporter().write("released", {{"step", step}, {"rank", voter}});
  return members;
}

// After a reduction

void Driver::after_reduction(const health::Step& step, const Outliers::Details& details,
                             std::int64_t replays) {
  monitor_.reporter().begin_findings(step.number);
  const std::shared_ptr<Outliers> outliers = outliers_;
  if (!outliers) return look_for_stall(step);
  outliers->after_step(monitor_, step, details);
  judge_gradients(step, replays);
}

void Driver::judge_gradients(const health::Step& step, std::int64_t replays) {
  for (const health::Finding& finding : sums_.after_step(monitor_, step)) {
    if (const auto* const wrong = std::get_if<health::WrongResult>(&finding)) on_wrong_sum(*wrong);
    monitor_.take(health::WrongSums::kName, finding);
  }
  const LostUpdates::Seen seen{read_guard(&GuardedUpdates::lost_in_a_row), has_non_finite(),
                               [this] { return reductions_per_update(); }, replays};
  monitor_.take_all(LostUpdates::kName, lost_.after_step(monitor_, step, seen));
  look_for_stall(step);
  bool has_shown = false;
  for (const auto& each : gradients_) has_shown |= each->take_shown_overflow();
  if (has_shown)
    monitor_.take(LastingNotices::kName, health::Notice{"overflow-shown", step.number});
  const auto names_of = [this](const LastingNotices::Ids& ids) {
    std::vector<std::string> names;
    for (const auto& [name, parameter] : parameters()) {
      if (ids.contains(id_of(parameter))) names.push_back(name);
    }
    return names;
  };
  monitor_.take_all(LastingNotices::kName, lasting_.after_step(monitor_, step.number, names_of));
  monitor_.take_all(health::CeilingBreaches::kName, ceiling_.after_step(step),
                    /*is_of_subgroup=*/true);
  guard_notices_.note_step(monitor_, step);
}

void Driver::look_for_stall(const health::Step& step) {
  Stalls::Loop loop = stall_loop();
  loop.has_non_finite = [this] { return has_non_finite(); };
  if (loop.search) monitor_.take_all(Stalls::kName, stalls_.after_step(monitor_, step, loop));
}

bool Driver::has_non_finite() const {
  return std::ranges::any_of(
      gradients_, [](const auto& each) { return each->mode() != NonFiniteGradients::Mode::kOff; });
}

health::Inspection Driver::lost_updates() {
  return health::typed_inspection<LostUpdates::Loss, LostUpdates::Loss>(
      LostUpdates::kName, [this](std::int64_t, std::string&) { return lost_.report(); },
      [](const auto& reports, const health::FetchDetails&) { return LostUpdates::merge(reports); },
      [this](std::int64_t step, const auto& merged) { return lost_.judge(step, merged); });
}

health::Inspection Driver::known_faults(
    std::function<std::vector<health::Machine>()> all_machines) {
  using health::KnownFaults;
  return health::typed_inspection<KnownFaults::Report, KnownFaults::Merged>(
      KnownFaults::kName,
      [this](std::int64_t, std::string&) { return KnownFaults::report(monitor_); },
      [this, all = std::move(all_machines)](const auto& reports, const health::FetchDetails&) {
        return KnownFaults::merge(monitor_, reports, all);
      },
      [this](std::int64_t step, const auto& merged) {
        return KnownFaults::judge(monitor_, step, merged);
      });
}

// Around an update

std::int64_t Driver::read_guard(std::int64_t (GuardedUpdates::*count)() const) {
  std::int64_t value = 0;
  if (guard_) block([&, &guard = *guard_] { value = (guard.*count)(); });
  return value;
}

void Driver::report_guard() {
  const std::int64_t count = read_guard(&GuardedUpdates::non_finite);
  monitor_.take_all(GuardNotices::kName, guard_notices_.take(monitor_, count));
}

std::vector<at::Tensor> Driver::find_lasting(bool was_applied) {
  std::vector<at::Tensor> all;
  for (const std::shared_ptr<NonFiniteGradients>& each : gradients_) {
    std::vector<at::Tensor> found;
    block([&] { found = each->end_update(was_applied); });
    lasting_.note(std::ranges::to<LastingNotices::Ids>(found | std::views::transform(id_of)),
                  each->mode() == NonFiniteGradients::Mode::kIsolate);
    all.append_range(found);
  }
  return all;
}

void Driver::after_skip(std::int64_t step, bool is_final) {
  monitor_.take_all(Stalls::kName, stalls_.look_now(monitor_, step, stall_loop(), is_final));
}

// Saving, loading and closing

health::Metrics Driver::metrics() {
  const std::shared_ptr<Outliers> outliers = outliers_;
  if (!outliers) return {};
  health::Metrics all = outliers->metrics();
  for (const auto& [name, value] : sums_.metrics()) all[name] = value;
  if (guard_)
    all["non_finite_updates"] = static_cast<double>(read_guard(&GuardedUpdates::non_finite));
  return all;
}

health::Counters Driver::counters() { return outliers_ ? sums_.counters() : health::Counters(); }

void Driver::resume(const health::Counters& counters, bool has_loaded) {
  sums_.resume(counters);
  stalls_.resume();
  ceiling_.resume();
  if (guard_) block([&guard = *guard_] { guard.after_load(); });
  if (has_loaded) after_load();
}

health::Json Driver::log_header() {
  const std::shared_ptr<Outliers> outliers = outliers_;
  return outliers ? outliers->log_header(rule(), enforces_) : health::Json();
}

void Driver::repeat_entries(std::int64_t since) {
  if (outliers_) monitor_.take_all(Outliers::kName, outliers_->repeat_entries(since));
}

void Driver::before_close() {
  const std::int64_t count = read_guard(&GuardedUpdates::non_finite);
  monitor_.take_all(GuardNotices::kName, guard_notices_.before_close(monitor_, count));
}

}  // namespace byzccl::torch::replicas
