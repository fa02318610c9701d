// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/wrong_sums.hpp"

#include <string>
#include <vector>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// A job is not learning if more than half of this many steps are discarded.
constexpr std::int64_t kDiscardWindow = 20;
/// It is told again after this many steps.
constexpr std::int64_t kDiscardReminder = 100;

}  // namespace

Findings WrongSums::after_step(const Monitor& monitor, const Step& step) {
  const Report* worst = nullptr;
  bool has_discarded = false;
  for (const Report* report : step.reports) {
    const CheckedResult& check = report->check;
    if (check.discarded) {
      ++discarded_;
      has_discarded = true;
    }
    if (!check.is_wrong()) continue;
    ++wrong_;
    // One that was kept has the gravest consequences.
    if (worst == nullptr || (worst->check.discarded && !check.discarded)) worst = report;
  }
  Findings findings;
  if (worst != nullptr) {
    findings.emplace_back(wrong_result(monitor, step.number, *worst));
  } else if (has_discarded) {
    findings.emplace_back(Notice{"non-finite-discarded",
                                 step.number,
                                 counters(),
                                 {{"metrics", monitor.reporter().metrics()}}});
  }
  discarded_steps_.add(has_discarded, kDiscardWindow);
  --until_reminder_;
  if (has_discarded && until_reminder_ <= 0 && 2 * discarded_steps_.count() > kDiscardWindow) {
    until_reminder_ = kDiscardReminder;
    const Json values = {{"discarded", discarded_steps_.count()},
                         {"steps", discarded_steps_.steps()}};
    findings.emplace_back(Notice{"not-learning", step.number, values});
  }
  return findings;
}

WrongResult WrongSums::wrong_result(const Monitor& monitor, std::int64_t step,
                                    const Report& report) {
  ++wrong_steps_;
  const bool recurs = wrong_steps_ > 1;
  const CheckedResult& check = report.check;
  // The core numbers the ranks of its communicator, and messages number those of the job.
  std::vector<int> differing;
  std::vector<int> job_ranks;
  for (const int rank : check.differing_ranks) {
    if (rank >= monitor.ranks().size()) continue;
    differing.push_back(rank);
    job_ranks.push_back(monitor.ranks().job_ranks[rank]);
  }
  const std::string evidence =
      differing.empty()
          ? check.reason()
          : monitor.ranks().name(differing) + " got a different result than the other ranks";
  const Json values = {{"reason", evidence}, {"case", report.enforced ? "small" : "observed"}};
  const Json fields = {{"finding", std::string(to_text(check.finding))},
                       {"elements", report.d},
                       {"recurs", recurs},
                       {"metrics", monitor.reporter().metrics()}};
  return {.step = step,
          .operator_name = "byzccl.all_reduce",
          .reason = "the reduction of the gradients was wrong: " + evidence,
          .notice = {.code = check.discarded ? "sum-discarded" : "wrong-sum-kept",
                     .step = step,
                     .values = joined(values, counters()),
                     .fields = fields,
                     .key = recurs},
          .job_ranks = job_ranks,
          .is_contained = check.discarded,
          .stops = recurs};
}

Metrics WrongSums::metrics() const {
  Metrics all;
  for (const auto& [name, count] : counters()) all[name] = static_cast<double>(count);
  all["wrong_collectives"] = static_cast<double>(wrong_steps_);
  return all;
}

Counters WrongSums::counters() const {
  return {{"wrong_sums", wrong_}, {"discarded_sums", discarded_}};
}

void WrongSums::resume(const Counters& counters) {
  const auto saved = [&](const std::string& name) {
    const auto found = counters.find(name);
    return found == counters.end() ? 0 : found->second;
  };
  wrong_ = saved("wrong_sums");
  discarded_ = saved("discarded_sums");
}

}  // namespace byzccl::health
