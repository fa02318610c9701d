// SPDX-License-Identifier: MIT
#include "csrc/health/findings.hpp"

namespace byzccl::health {
namespace {

/// Calls `visit` with each field's name in Python, in that order, and the member.
template <class AnyVerdict, class Visit>
void visit_verdict(AnyVerdict& verdict, const Visit& visit) {
  visit("step", verdict.step);
  visit("rank", verdict.rank);
  visit("host", verdict.host);
  visit("gpu", verdict.gpu);
  visit("outcome", verdict.outcome);
  visit("reason", verdict.reason);
  visit("parameter", verdict.parameter);
  visit("job_rank", verdict.job_rank);
  visit("operator", verdict.operator_name);
  visit("last_clean_step", verdict.last_clean_step);
  visit("last_clean_time", verdict.last_clean_time);
  visit("differing_ranks", verdict.differing_ranks);
  visit("last_clean_optimizer_step", verdict.last_clean_optimizer_step);
  visit("not_covered", verdict.not_covered);
}

}  // namespace

Evidence evidence_of(std::int64_t step, const Diagnoses& diagnoses) {
  for (const auto& [rank, diagnosis] : diagnoses) {
    const std::string& outcome = diagnosis.outcome;
    if (outcome == "software" || outcome == "transient" || outcome == "device") return Failed{step};
  }
  return NotCovered{.blocks = true};
}

void to_json(Json& json, const Diagnosis& diagnosis) {
  json = Json::array({diagnosis.outcome, diagnosis.reason, diagnosis.parameter, diagnosis.is_quiet,
                      diagnosis.operator_name});
}

void from_json(const Json& json, Diagnosis& diagnosis) {
  json.at(0).get_to(diagnosis.outcome);
  json.at(1).get_to(diagnosis.reason);
  json.at(2).get_to(diagnosis.parameter);
  json.at(3).get_to(diagnosis.is_quiet);
  json.at(4).get_to(diagnosis.operator_name);
}

void to_json(Json& json, const Verdict& verdict) {
  visit_verdict(verdict, [&](const char* name, const auto& member) { json[name] = member; });
}

void from_json(const Json& json, Verdict& verdict) {
  visit_verdict(verdict, [&](const char* name, auto& member) {
    if (!field(json, name).is_null()) json.at(name).get_to(member);
  });
}

}  // namespace byzccl::health
