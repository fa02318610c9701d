// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/log_fields.hpp"

#include <algorithm>
#include <array>
#include <charconv>
#include <cmath>
#include <functional>
#include <vector>

namespace byzccl::health {
namespace {

constexpr std::array kPolicyNames = {"warn", "ignore", "raise"};

/// Rounds in decimal, because a product with a power of ten would round twice.
double with_decimals(double value, int decimals) {
  std::array<char, 32> text = {};
  const auto [end, error] = std::to_chars(text.data(), text.data() + text.size(), value,
                                          std::chars_format::fixed, decimals);
  // A number that does not fit has no fraction.
  if (error == std::errc()) std::from_chars(text.data(), end, value);
  return value;
}

std::vector<int> ranks_where(const Observation& sights, bool (*holds)(const RankSight&)) {
  std::vector<int> ranks;
  for (int rank = 0; rank < std::ssize(sights); ++rank) {
    if (holds(sights[rank])) ranks.push_back(rank);
  }
  return ranks;
}

Json machine_list(int count, const std::function<Machine(int)>& machine) {
  Json all = Json::array();
  for (int i = 0; i < count; ++i) all.push_back(fields_of(machine(i)));
  return all;
}

}  // namespace

WatchOptions::Policy parse_policy(const std::string& text) {
  const auto* const found = std::find(kPolicyNames.begin(), kPolicyNames.end(), text);
  BYZCCL_CHECK(found != kPolicyNames.end(), R"(policy must be "warn", "ignore" or "raise", got ')",
               text, "'");
  return static_cast<WatchOptions::Policy>(found - kPolicyNames.begin());
}

Json start_fields(const std::string& rule, bool is_enforced, const WatchOptions& options,
                  const Voters& voters) {
  Json fields = {{"rule", rule},
                 {"enforced", is_enforced},
                 {"policy", kPolicyNames.at(static_cast<std::size_t>(options.policy))},
                 {"threshold", options.threshold},
                 {"k", options.k},
                 {"m", options.m},
                 {"kind", voters.kind},
                 {"ranks", machine_list(voters.size(), voters.machine)}};
  if (voters.kind != "rank") {
    const int count = voters.lists_devices ? voters.ranks.size() : 0;
    fields["devices"] = machine_list(count, voters.ranks.machine);
  }
  if (voters.ranks.subgroups > 1) fields["subgroups"] = voters.ranks.subgroups;
  return fields;
}

Json step_fields(std::int64_t step, const Observation& sights, watch::Reports reports) {
  std::vector<double> times_farther;
  times_farther.reserve(sights.size());
  for (const RankSight& sight : sights)
    times_farther.push_back(with_decimals(std::sqrt(sight.ratio), 2));
  std::vector<double> waited = watch::total_waits(reports);
  for (double& seconds : waited) seconds = with_decimals(seconds, 4);
  return {{"step", step},
          {"times_farther", times_farther},
          {"not_finite", ranks_where(sights, [](const RankSight& each) { return !each.finite; })},
          {"excluded", ranks_where(sights, [](const RankSight& each) { return each.excluded; })},
          {"flagged", ranks_where(sights, [](const RankSight& each) { return each.flagged; })},
          {"zeros", ranks_where(sights, [](const RankSight& each) { return each.is_zero(); })},
          {"waited", waited}};
}

void to_json(Json& json, const RankRecord& record) {
  json = Json::object();
  json["rank"] = record.rank;
  json["host"] = record.host;
  json["gpu"] = record.gpu;
  json["suspect_since"] = record.suspect_since;
  json["ignored"] = record.ignored;
  json["exclusion_rate"] = record.exclusion_rate;
  json["streak"] = record.streak;
  json["score"] = record.score;
  json["reach"] = record.reach;
  json["times_farther"] = record.times_farther;
  json["not_finite"] = record.not_finite;
  json["first_bad_step"] = record.first_bad_step;
  json["recently"] = record.recently;
  json["bad_parameter"] = record.bad_parameter;
  json["bad_bucket"] = record.bad_bucket;
  json["bad_parameters"] = record.bad_parameters;
  json["kind"] = record.kind;
  json["member"] = record.member;
  json["reason"] = record.reason;
  json["deviating_parameter"] = record.deviating_parameter;
  json["zeros"] = record.zeros;
  json["huge_outliers"] = record.huge_outliers;
  json["flagged_rate"] = record.flagged_rate;
  json["enforced"] = record.enforced;
  json["verdict"] = record.verdict;
  json["job_rank"] = record.job_rank;
  json["only_warns"] = record.only_warns;
}

}  // namespace byzccl::health
