// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/gradient_notices.hpp"

#include <byzccl/error.hpp>
#include <cstddef>
#include <utility>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// The other ranks give the lowest one so many steps to warn for all of them.
constexpr int kStepsForLowestRank = 2;
/// Equal counts within so many steps are one incident, because GPUs report at different times.
constexpr std::int64_t kStepsOfGuardIncident = 16;

bool is_first_to_claim(const Monitor& monitor, const std::string& key) {
  const std::string own = std::to_string(monitor.ranks().own);
  return monitor.reporter().first_in_store(key, own) == own;
}

std::string some_parameters(std::vector<std::string> names) {
  constexpr std::size_t kMostNames = 3;
  if (names.empty()) return "a parameter";
  if (names.size() <= kMostNames) return join(names, ", ");
  const std::size_t rest = names.size() - kMostNames;
  names.resize(kMostNames);
  return concat(join(names, ", "), " and ", rest, " more");
}

}  // namespace

void GuardNotices::note_step(const Monitor& monitor, const Step& step) {
  last_step_ = step.number;
  has_last_failed_ = step.has_failed(monitor.ranks().subgroups > 1);
}

/// A failed reduction strikes all ranks, so the others leave it to the lowest one.
Findings GuardNotices::before_close(const Monitor& monitor, std::int64_t non_finite) {
  if (has_last_failed_ && !monitor.ranks().speaks()) return {};
  return notices(monitor, non_finite, /*may_delay=*/false);
}

Findings GuardNotices::notices(const Monitor& monitor, std::int64_t non_finite, bool may_delay) {
  const Ranks& ranks = monitor.ranks();
  const std::int64_t step = last_step_;
  Findings found;
  for (std::int64_t count = std::exchange(reported_, non_finite) + 1; count <= non_finite;
       ++count) {
    Notice notice{.code = "non-finite-update",
                  .step = step,
                  .values = {{"who", ranks.name({ranks.own})},
                             {"count", count},
                             {"case", enforces_ ? "enforced" : "observed"}},
                  .fields = {{"metrics", monitor.reporter().metrics()}},
                  .is_local = true};
    if (is_due(Repeat::kTenfold, count)) {
      notice.key = concat(count, "/", step / kStepsOfGuardIncident);
      const int steps = ranks.speaks() ? 0 : kStepsForLowestRank;
      waiting_.push_back({steps, std::move(notice)});
    } else {
      notice.level = Level::kSilent;
      found.emplace_back(std::move(notice));
    }
  }
  for (auto& [steps, notice] : std::exchange(waiting_, {})) {
    if (may_delay && steps > 0) {
      waiting_.push_back({steps - 1, std::move(notice)});
      continue;
    }
    const bool is_first = is_first_to_claim(monitor, "guarded/" + notice.key.get<std::string>());
    if (ranks.speaks()) {  // It blames no rank, because it cannot tell whether it is alone.
      found.emplace_back(std::move(notice));
    } else if (is_first) {
      notice.job_ranks = {ranks.own_job_rank()};
      found.emplace_back(std::move(notice));
    }
  }
  return found;
}

void LastingNotices::note(const Ids& parameters, bool isolates) {
  if (parameters.empty()) return;
  new_.insert(parameters.begin(), parameters.end());
  isolates_ = isolates;
}

Findings LastingNotices::after_step(const Monitor& monitor, std::int64_t step,
                                    const NamesOf& names_of) {
  if (new_.empty()) return {};
  if (++waited_ <= kStepsForLowestRank && !monitor.ranks().speaks()) return {};
  waited_ = 0;
  const std::vector<std::string> names = names_of(std::exchange(new_, {}));
  const std::string first = names.empty() ? some_parameters({}) : names.front();
  if (!is_first_to_claim(monitor, "lasting/" + first) && !monitor.ranks().speaks()) return {};
  const char* const enforced = isolates_ ? "isolated" : "rule";
  const Json values = {{"parameters", some_parameters(names)},
                       {"case", enforces_ ? enforced : "observed"}};
  return {Notice{.code = "lasting-non-finite", .step = step, .values = values, .is_local = true}};
}

}  // namespace byzccl::health
