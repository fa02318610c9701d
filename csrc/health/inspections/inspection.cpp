// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/inspection.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <iterator>

#include "csrc/health/inspections/confirmation.hpp"
#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

std::vector<std::string> names_of_inspections(const std::vector<Inspection>& inspections) {
  std::vector<std::string> names;
  std::ranges::transform(inspections, std::back_inserter(names), &Inspection::name);
  return names;
}

/// Returns null unless there is a text for each inspection.
const TextsByName* whole_texts(const Inspected& found, const std::vector<Inspection>& inspections) {
  const auto* const texts = std::get_if<TextsByName>(&found);
  const auto has_text = [&](const Inspection& each) {
    const auto own = texts->find(each.name);
    return own != texts->end() && !own->second.empty();
  };
  return texts != nullptr && std::ranges::all_of(inspections, has_text) ? texts : nullptr;
}

}  // namespace

void to_json(Json& json, const Inspected& inspected) {
  const auto* const none = std::get_if<NoResult>(&inspected);
  json = none != nullptr ? Json(none->reason) : Json(std::get<TextsByName>(inspected));
}

void from_json(const Json& json, Inspected& inspected) {
  inspected = json.is_string() ? NoResult{json.get<std::string>()} : NoResult();
  const auto is_text = [](const Json& each) { return each.is_string(); };
  if (json.is_object() && std::all_of(json.begin(), json.end(), is_text))
    inspected = json.get<TextsByName>();
}

Inspections Inspections::only(const std::function<bool(const Inspection&)>& is_kept) const {
  Inspections some = *this;
  std::erase_if(some.all, std::not_fn(is_kept));
  return some;
}

Inspections Inspections::waiting() const {
  return only([](const Inspection& each) {
    return each.confirmation != nullptr && each.confirmation->is_waiting();
  });
}

Inspections::Reports Inspections::report(std::int64_t step) const {
  try {
    TextsByName reports;
    TextsByName details;
    for (const Inspection& each : all) {
      Inspection::Texts own = each.report(step);
      reports[each.name] = std::move(own.report);
      if (!own.details.empty()) details[each.name] = std::move(own.details);
    }
    return {std::move(reports), json_text(details)};
  } catch (const std::exception& error) {  // A lack of memory, say, must not end the training.
    return {NoResult{explain(error)}, ""};
  }
}

Inspected Inspections::merge(const ByRank<Inspected>& reports, const FetchDetails& fetch) const {
  for (const auto& [rank, own] : reports) {
    if (whole_texts(*own, all) != nullptr) continue;
    const auto* const none = std::get_if<NoResult>(own);
    return NoResult{concat("the model of ", monitor.ranks().name({rank}),
                           " could not be inspected: ", (none ? *none : NoResult()).reason)};
  }
  try {
    TextsByName merged;
    std::map<int, TextsByName> details;
    for (const Inspection& each : all) {
      TextsByRank texts;
      for (const auto& [rank, own] : reports)
        texts.emplace_hint(texts.end(), rank, std::get<TextsByName>(*own).at(each.name));
      merged[each.name] = each.merge(texts, [&](int rank) -> std::optional<std::string_view> {
        if (!details.contains(rank)) {
          const std::optional<std::string_view> text = fetch(rank);
          if (!text) return std::nullopt;
          details.emplace(rank, from_text<TextsByName>(*text));
        }
        return details.at(rank).at(each.name);
      });
    }
    return merged;
  } catch (const std::exception& error) {
    return NoResult{"the reports on the model could not be compared: " + explain(error)};
  }
}

bool Inspections::judge(std::int64_t step, const Inspected& merged, bool is_extra) const {
  const TextsByName* const texts = whole_texts(merged, all);
  if (texts == nullptr) {
    const auto* const none = std::get_if<NoResult>(&merged);
    const std::string reason = none != nullptr ? none->reason : "only some ranks know the model";
    monitor.checks().miss_inspections(names_of_inspections(all), {step, reason, "inspection"});
    return false;
  }
  bool have_passed = true;
  for (const Inspection& each : all) {
    const Findings findings = each.judge(step, texts->at(each.name));
    have_passed &= monitor.checks().take_inspection(each.name, step, findings, is_extra);
  }
  return have_passed;
}

void Inspections::conclude(std::int64_t step, const Evidence& devices) const {
  std::vector<std::string> required = names_of_inspections(all);
  if (is_incomplete) required.emplace_back("unreadable state");  // Nothing passes under this name.
  monitor.checks().conclude(step, devices, required);
}

void Inspections::confirm(const TextsByName& later) const {
  const Inspections comparisons = waiting();
  std::optional<std::int64_t> step;
  for (const Inspection& each : comparisons.all) {
    step = std::max(step.value_or(0), each.confirmation->step());
    each.confirmation->end_wait();
    const auto own = later.find(each.name);
    monitor.take_all(each.name,
                     each.confirm(own == later.end() ? std::nullopt : std::optional(own->second)));
  }
  const std::optional<Evidence> devices = monitor.record().last_evidence(kDevices);
  if (step && devices) conclude(*step, *devices);
}

void Inspections::before_close() const {
  const Inspections comparisons = waiting();
  for (const Inspection& each : comparisons.all) {
    if (each.confirmation->is_perturbed()) continue;
    each.confirmation->end_wait();
    Findings findings = each.confirm(std::nullopt);
    std::erase_if(findings, [](const Finding& x) { return std::holds_alternative<Damaged>(x); });
    monitor.take_all(each.name, findings);
  }
}

}  // namespace byzccl::health
