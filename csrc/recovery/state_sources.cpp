// SPDX-License-Identifier: MIT
#include "csrc/recovery/state_sources.hpp"

#include <algorithm>
#include <limits>
#include <string>

#include "byzccl/recovery_errors.hpp"

namespace byzccl::recovery {
namespace {

using Steps = std::vector<std::int64_t>;

/// The survivors, and restarted processes that are ahead of all of them. Everyone if none survives.
Claims candidates_of(Claims claims) {
  if (!has_survivor(claims)) return claims;
  std::int64_t latest = std::numeric_limits<std::int64_t>::min();
  for (const auto& [rank, claim] : claims) {
    if (claim.is_survivor) latest = std::max(latest, claim.step);
  }
  std::erase_if(claims, [&](const auto& entry) {
    return !entry.second.is_survivor && entry.second.step <= latest;
  });
  return claims;
}

Steps sorted_steps(const Claims& claims) {
  Steps steps;
  for (const auto& [rank, claim] : claims) steps.push_back(claim.step);
  std::ranges::sort(steps);
  return steps;
}

std::int64_t upper_median(const Steps& steps) { return steps.at(steps.size() / 2); }

bool is_recent(std::int64_t step, const Steps& steps) {
  return step == steps.back() || step + 1 == steps.back();
}

bool most_are_at(std::int64_t step, const Steps& steps, int job_size) {
  return 2 * std::ranges::count(steps, step) > job_size;
}

bool would_discard_progress(const Claims& candidates, int job_size) {
  const Steps steps = sorted_steps(candidates);
  if (!has_survivor(candidates)) {
    const auto trained = std::ranges::upper_bound(steps, 0);
    return most_are_at(0, steps, job_size) &&
           std::adjacent_find(trained, steps.end()) != steps.end();
  }
  const std::int64_t step = upper_median(steps);
  return !is_recent(step, steps) && !most_are_at(step, steps, job_size);
}

}  // namespace

bool has_survivor(const Claims& claims) {
  return std::ranges::any_of(claims, [](const auto& entry) { return entry.second.is_survivor; });
}

bool has_quorum(const Claims& claims, int job_size) {
  if (!has_survivor(claims)) return false;
  Claims survivors = claims;
  std::erase_if(survivors, [](const auto& entry) { return !entry.second.is_survivor; });
  const Steps steps = sorted_steps(survivors);
  const auto recent = std::ranges::count_if(steps, [&](auto at) { return is_recent(at, steps); });
  return 2 * recent > job_size || most_are_at(upper_median(steps), steps, job_size);
}

std::vector<int> state_sources(const Claims& claims, int job_size) {
  const Claims candidates = candidates_of(claims);
  if (would_discard_progress(candidates, job_size)) {
    std::string steps;
    for (const auto& [rank, claim] : candidates) {
      steps += concat(steps.empty() ? "" : ", ", "process ", rank, " at ", claim.step);
    }
    throw DriftError(concat("too few processes hold the latest step to continue from it: ", steps,
                            ". Load the same checkpoint on all of them"));
  }
  const bool all_vote = !has_survivor(candidates);
  const std::int64_t step = upper_median(sorted_steps(candidates));
  std::vector<int> ranks;
  for (const auto& [rank, claim] : candidates) {
    if (all_vote || claim.step == step) ranks.push_back(rank);
  }
  return ranks;
}

}  // namespace byzccl::recovery
