// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/model_check.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <ranges>
#include <utility>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/replicas/own_errors.hpp"

namespace byzccl::torch::replicas {
namespace {

using health::NoResult;
using Answer = std::expected<bool, NoResult>;

/// A rank that does not close within this time of the first may have gone.
constexpr std::chrono::seconds kClosingTime{2};
/// The time in which the ranks that have all begun to close read their tensors.
constexpr std::chrono::seconds kSearchTime{60};

std::string greatest(const health::TextsByRank& posts) {
  return std::string(std::ranges::max(posts | std::views::values));
}

/// Takes in all checks before the step, and returns whether none is missing.
Answer await_results(const ModelCheck& call, const std::string& purpose, Clock::duration timeout) {
  if (!call.results) return true;
  if (!call.results->knows_ranks) return false;
  const auto text_of = [](Outstanding value) { return std::to_string(std::to_underlying(value)); };
  const std::string topic = call.meetings.topic(call.occasion, "results/" + purpose);
  for (int turn = 0;; ++turn) {  // The verifier limits the turns.
    const auto all = call.meetings.gather(call.member, concat(topic, "/", turn),
                                          text_of(call.results->post()), greatest, timeout);
    if (!all) return std::unexpected(all.error());
    if (all != text_of(Outstanding::kResults)) return all == text_of(Outstanding::kNothing);
    call.unverified(call.results->take_posted);
  }
}

void take_ruin(const ModelCheck& call, const health::Inspections& inspections,
               const health::TextsByName& merged) {
  for (const health::Inspection& each : inspections.all) {
    if (each.ruin) call.monitor.take_all(each.name, each.ruin(call.step, merged.at(each.name)));
  }
}

/// Returns whether the model has passed.
Answer inspect_now(const ModelCheck& call, Clock::duration timeout, bool is_final) {
  const bool has_others = call.monitor.ranks().size() > 1;  // They may not be known yet.
  const health::Inspections inspections = call.inspections().only([&](const auto& each) {
    return each.is_in_model_check && (has_others || each.confirmation == nullptr);
  });
  Answer has_passed = std::unexpected(NoResult());
  call.out_of_turn(is_final, [&] {
    const health::Inspected merged = call.meetings.inspect(
        call.member, call.meetings.topic(call.occasion, "check"), inspections, call.step, timeout);
    if (const auto* const none = std::get_if<NoResult>(&merged)) {
      has_passed = std::unexpected(*none);
      return;
    }
    if (is_final) take_ruin(call, inspections, std::get<health::TextsByName>(merged));
    has_passed = inspections.judge(call.step, merged, /*is_extra=*/true);
  });
  return has_passed;
}

/// Returns whether the repairs of all ranks have taken effect.
Answer are_repairs_complete(const ModelCheck& call, Clock::duration timeout) {
  if (!call.awaits_update || !call.repairs()) return true;
  const std::string topic = call.meetings.topic(call.occasion, "repairs");
  const std::string own = call.awaits_update() ? "1" : "0";
  const auto any = call.meetings.gather(call.member, topic, own, greatest, timeout);
  if (!any) return std::unexpected(any.error());
  call.meetings.leave(call.member, topic);
  return *any == "0";
}

bool is_model_ruined(const ModelCheck& call) {
  return call.monitor.record().damage().count(health::kFiniteValues) > 0;
}

/// It lets all ranks stop alike.
bool meet_at_close(const ModelCheck& call) {
  const health::Settings& settings = call.monitor.settings();
  const bool should_agree =
      settings.verify_every > 0 || settings.on_fault != health::OnFault::kWarn;
  if (!should_agree || is_model_ruined(call) || !call.may_meet()) return false;
  const auto ignore = [](const health::TextsByRank&) { return std::string(); };
  const std::string topic = call.meetings.topic(call.occasion, "close");
  return call.meetings.gather(call.member, topic, "here", ignore, kClosingTime).has_value();
}

/// Returns whether it has searched this rank's model.
bool search_together(const ModelCheck& call) {
  const health::Inspections values =
      call.inspections().only([](const auto& each) { return each.name == health::kFiniteValues; });
  const std::string topic = call.meetings.topic(call.occasion, "last search");
  const health::Inspected merged =
      call.meetings.inspect(call.member, topic, values, call.step, kSearchTime);
  const auto* const texts = std::get_if<health::TextsByName>(&merged);
  if (texts != nullptr) take_ruin(call, values, *texts);
  return texts != nullptr && call.has_model();
}

}  // namespace

Answer ModelCheck::check(Clock::duration timeout, bool has_steps) const {
  Answer is_judged = false;
  const auto tell_unread_errors = [&] {
    if (results && is_judged != true) tell_own_errors(monitor, results->verifier);
  };
  try {
    if (has_steps) is_judged = await_results(*this, "check", timeout);
  } catch (const std::exception&) {
    tell_unread_errors();
    throw;
  }
  tell_unread_errors();
  if (!is_judged.has_value()) return is_judged;
  Answer has_passed = std::unexpected(NoResult());
  unverified([&] {
    const bool may_repair = repairs();
    if (may_repair) repair();
    has_passed = inspect_now(*this, timeout, /*is_final=*/!may_repair);
    if (!may_repair || has_passed != false) return;
    repair();
    has_passed = inspect_now(*this, timeout, /*is_final=*/true);
  });
  if (has_passed == true) unverified([&] { has_passed = are_repairs_complete(*this, timeout); });
  if (!has_passed.has_value()) return has_passed;
  const bool is_sound =
      *has_passed && monitor.record().causes(health::OnFault::kThrowIfDamaged).empty();
  if (*is_judged) monitor.checks().note_judged(step, is_sound && sees_all());
  return is_sound;
}

std::string ModelCheck::meet(const std::string& text, Clock::duration timeout) const {
  const std::string topic = meetings.topic(occasion, "save");
  const auto all = meetings.gather(member, topic, text, greatest, timeout);
  if (!all) throw Error("not all ranks have reached this point of the save: " + all.error().reason);
  meetings.leave(member, topic);
  return *all;
}

bool ModelCheck::close(bool has_loaded) const {
  bool has_met = meet_at_close(*this);
  const bool is_over = monitor.has_stopped();  // The run has had its verdict.
  bool is_judged = !is_over && (!results || results->outstanding() == Outstanding::kNothing);
  if (!is_over && (has_met || monitor.ranks().size() == 1)) {
    const Answer awaited = await_results(*this, "close", kSearchTime);
    is_judged = awaited.value_or(false);
    has_met &= awaited.has_value();
  }
  unverified([&] {
    if ((has_met && search_together(*this)) || is_model_ruined(*this)) return;
    if (const std::optional<health::Damage> damage = search()) damage->report_last(monitor, step);
  });
  if (is_judged && !has_loaded) monitor.checks().note_judged(step, /*has_passed=*/false);
  return has_met;
}

}  // namespace byzccl::torch::replicas
