// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/verifier_findings.hpp"

#include <algorithm>
#include <set>
#include <utility>

#include "torch_ext/csrc/verify/collective_records.hpp"

namespace byzccl::torch::replicas {
namespace {

/// So many checks in a row without a verified collective cause the warning.
constexpr int kChecksWithoutCollective = 3;

VerifiedOperators::Calls calls_since(const VerifiedOperators::Calls& before,
                                     const VerifiedOperators::Calls& now) {
  VerifiedOperators::Calls added;
  for (const auto& [name, count] : now) {
    const std::int64_t earlier = before.contains(name) ? before.at(name) : 0;
    if (count > earlier) added[name] = count - earlier;
  }
  return added;
}

}  // namespace

health::WrongResult wrong_collective(const WrongCollective& call) {
  const health::Notice notice{.code = call.recurs ? "wrong-collective-again" : "wrong-collective",
                              .step = call.step,
                              .values = {{"reason", call.reason}},
                              .fields = {{"group", call.group},
                                         {"dtype", call.dtype},
                                         {"elements", call.elements},
                                         {"recurs", call.recurs},
                                         {"sender", call.sender}}};
  return {.step = call.step,
          .operator_name = call.name,
          .reason = call.reason,
          .notice = notice,
          .job_ranks = call.job_ranks,
          .stops = call.recurs};
}

health::Notice improbable_sum(std::int64_t step, const std::string& reason) {
  return {.code = "wrong-collective",
          .step = step,
          .values = {{"reason", reason}, {"case", "improbable"}},
          .key = "improbable",
          .is_only_warning = true};
}

health::Missed missed_check(std::int64_t step, const std::string& problem) {
  return {step, problem, problem.starts_with("the store") ? "store" : "late"};
}

health::Notice ended_checks(std::int64_t step, const std::string& problem) {
  return {.code = "checks-ended", .step = step, .values = {{"reason", problem}}};
}

health::Diagnoses diagnoses_of(const VerifierResults& results) {
  health::Diagnoses diagnoses;
  for (const auto& [rank, outcome, reason, name] : results.verdicts)
    diagnoses[rank] = {.outcome = outcome, .reason = reason, .operator_name = name};
  return diagnoses;
}

std::vector<health::Evidence> evidence_on_devices(const VerifierResults& results,
                                                  std::int64_t checked, bool has_seen_passes) {
  std::vector<health::Evidence> evidence;
  if (!results.verdicts.empty())
    evidence.push_back(health::evidence_of(checked, diagnoses_of(results)));
  if (results.passed && has_seen_passes) {
    evidence.emplace_back(health::Passed{checked});
  } else if (results.step && results.verdicts.empty()) {
    evidence.push_back(results.passed || results.is_incomplete
                           ? health::Evidence(health::NotCovered{.blocks = true})
                           : health::Evidence(health::Failed{checked}));
  }
  return evidence;
}

health::Findings CollectiveCoverage::after_check(std::int64_t step,
                                                 const VerifiedCollectives& totals,
                                                 bool is_default) {
  const bool is_first = !totals_;
  const VerifiedCollectives before = std::exchange(totals_, totals).value_or(VerifiedCollectives());
  const VerifiedOperators::Calls verified = calls_since(before.verified, totals.verified);
  const VerifiedOperators::Calls unverified = calls_since(before.unverified, totals.unverified);
  const std::int64_t in_part = std::max<std::int64_t>(totals.in_part - before.in_part, 0);
  const std::int64_t not_finite = std::max<std::int64_t>(totals.not_finite - before.not_finite, 0);

  std::int64_t missing = 0;
  bool has_rounded = false;
  std::set<std::string> names;
  for (const auto& [key, count] : unverified) {
    missing += count;
    has_rounded |= key.ends_with(verify::kWithinRounding);
    // The first check also sees the calls that set a job up.
    const std::string name = key.substr(0, key.find(':'));
    if (!is_first || !verified.contains(name)) names.insert(name);
  }
  health::Findings found;
  if (has_rounded) found.emplace_back(health::NotCovered{kRoundedSums});
  const bool has_gaps = missing > in_part + not_finite;
  if (!has_gaps) names.clear();
  for (const std::string& name : names)
    found.emplace_back(health::NotCovered{"some calls of " + name});
  if (!verified.empty() || in_part > 0 || unverified.empty()) {
    checks_ = 0;
  } else if (has_gaps && ++checks_ == kChecksWithoutCollective) {
    // Without gaps the count stays, because a GradScaler's overflows say nothing either way.
    const auto most =
        std::ranges::max_element(unverified, {}, [](const auto& each) { return each.second; });
    const health::Json values = {{"checks", checks_}, {"reason", most->first}};
    health::Notice notice{"collectives-not-covered", step, values};
    if (is_default) notice.level = health::Level::kInfo;
    found.emplace_back(health::NotCovered{.notice = notice});
  }
  return found;
}

}  // namespace byzccl::torch::replicas
