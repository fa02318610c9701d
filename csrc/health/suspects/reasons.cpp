// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/reasons.hpp"

#include <array>
#include <charconv>
#include <cmath>
#include <cstdint>

namespace byzccl::health {
namespace {

std::string with_commas(std::string digits) {
  for (auto at = std::ssize(digits) - 3; at > 0; at -= 3) digits.insert(at, ",");
  return digits;
}

std::string farther_out(double times) {
  std::array<char, 320> text = {};  // The largest double has 309 digits.
  const bool is_large = times >= 10;
  char* const end = std::to_chars(text.data(), text.data() + text.size(), std::abs(times),
                                  std::chars_format::fixed, is_large ? 0 : 1)
                        .ptr;
  const std::string number(text.data(), end);
  return (is_large ? with_commas(number) : number) + " times farther out than most";
}

/// Returns a text such as ", 3rd time in 20 steps".
std::string how_often(int count, const std::string& steps) {
  const int last = count % 100 / 10 == 1 ? 0 : count % 10;
  const std::array endings = {"th", "st", "nd", "rd"};
  return ", " + std::to_string(count) + endings.at(last < std::ssize(endings) ? last : 0) +
         " time in " + steps + " steps";
}

std::string last_deviation(const RankRecord& record) {
  if (std::isfinite(record.times_farther)) return "is " + farther_out(record.times_farther);
  if (std::isfinite(record.reach)) return "differs from most, which are equal";
  std::string said = "sent a gradient that is not finite";
  if (record.bad_parameter.empty()) {
    said += " or whose norm overflows";
    if (!record.deviating_parameter.empty()) said += " in " + record.deviating_parameter;
    return said;
  }
  said += ", first in " + record.bad_parameter;
  if (record.bad_bucket) said += " (bucket " + std::to_string(*record.bad_bucket) + ")";
  if (record.bad_parameters > 1)
    said += " of " + std::to_string(record.bad_parameters) + " parameters";
  return said;
}

}  // namespace

std::string name_of(const RankRecord& record) {
  const int shown = record.job_rank.value_or(record.member.value_or(record.rank));
  const std::string who =
      std::to_string(shown) + " (" + Machine{record.host, record.gpu}.text() + ")";
  if (!record.member) return record.kind + " " + who;
  return "rank " + who + " of " + record.kind + " " + std::to_string(record.rank);
}

std::string reason_for(Suspicion::Cause cause, const RankRecord& record, const Limits& limits) {
  const std::string m = std::to_string(limits.m);
  if (cause == Suspicion::Cause::kZeros)
    return "sent a gradient that is exactly zero" + how_often(record.zeros, m);
  if (cause == Suspicion::Cause::kAltered) {
    return "had its gradient altered in " + std::to_string(limits.lasting()) + " of the last " + m +
           " steps";
  }
  std::string said;
  if (cause == Suspicion::Cause::kRare) {
    said = "is " + farther_out(record.times_farther) +
           how_often(record.huge_outliers, with_commas(std::to_string(limits.long_window())));
  } else {
    said = last_deviation(record) + how_often(record.recently, m);
  }
  if (!record.deviating_parameter.empty() && std::isfinite(record.reach))
    said += ", and deviates most in " + record.deviating_parameter;
  return said;
}

std::string reason_for(const Spell& spell) {
  return "was an outlier in " + std::to_string(spell.steps) + " steps in a row, and in step " +
         std::to_string(spell.last) + " " + farther_out(spell.times_farther);
}

std::string reason_for(const OrderTest::Finding& finding, const std::vector<std::string>& buckets) {
  const bool is_named = 0 <= finding.bucket && finding.bucket < std::ssize(buckets);
  const std::string bucket = is_named ? buckets[finding.bucket] : "one bucket";
  switch (finding.statistic) {
    case OrderTest::Statistic::kLargeNorm:
      return "keeps sending a larger gradient than the others";
    case OrderTest::Statistic::kSmallNorm:
      return "keeps sending a smaller gradient than the others";
    case OrderTest::Statistic::kDirection:
      return "keeps sending a gradient that points away from the others'";
    case OrderTest::Statistic::kReach:
      return "keeps sending a gradient that is farther out than the others'";
    case OrderTest::Statistic::kLargeShare:
      return "keeps sending a larger gradient than the others in " + bucket;
    case OrderTest::Statistic::kSmallShare:
      return "keeps sending a smaller gradient than the others in " + bucket;
    case OrderTest::Statistic::kOutlier:
      break;
  }
  return "keeps being an outlier in " + bucket;
}

}  // namespace byzccl::health
