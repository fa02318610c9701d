// SPDX-License-Identifier: MIT
#include "csrc/rule/job_setting.hpp"

#include "csrc/rule/registry.hpp"

namespace byzccl {

JobSetting resolve_job(const JobOptions& given, const Cluster& cluster) {
  const std::optional<Threat> against =
      given.rule ? given.against : given.against.value_or(Threat::kFaults);
  Setting setting = against ? setting_against(*against, cluster) : Setting();
  if (given.rule) {  // It runs as it is defined.
    setting.rule = *given.rule;
    setting.widens = false;
  }
  setting.momentum = given.momentum;
  setting.checks_result = !given.integrity;

  CommunicatorOptions& options = setting.options;
  const bool needs_vectors =
      given.integrity == Integrity::kAudited || given.fused == Fused::kRequire;
  options.algorithm =
      given.algorithm.value_or(needs_vectors ? Algorithm::kSharded : options.algorithm);
  options.fused = given.fused.value_or(options.fused);
  const bool is_sketched = options.algorithm == Algorithm::kSketched;
  const bool filters = given.history.value_or(false);
  // No rank holds the vectors that an audit needs.
  options.integrity =
      given.integrity.value_or(is_sketched && filters ? Integrity::kNone : options.integrity);

  // Plans only save time. Except under kSketched, they keep a rank from staying out of a step.
  const bool may_plan = !given.survive && !filters && options.integrity == Integrity::kNone &&
                        (is_sketched || given.against) && !is_registered(setting.rule.kind);
  options.planned = given.planned.value_or(options.planned && may_plan);
  setting.history =
      given.history.value_or(setting.history && keeps_history(options, given.momentum));

  // A history uses one sketch in all steps, so a bias could be fitted to the recipe's known seed.
  if (setting.history) options.sketch_seed = given.history_seed;
  if (given.sketch_seed || !is_sketched) options.sketch_seed = given.sketch_seed;
  return {setting, against};
}

}  // namespace byzccl
