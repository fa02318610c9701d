// SPDX-License-Identifier: MIT
#include "benchmarks/gpu/goals.hpp"

#include <set>

namespace byzccl::bench {
namespace {

constexpr std::int64_t kColumns = 25'600'000;
constexpr std::int64_t kAllReduceBytes = std::int64_t{64} << 20;

std::string rule_name(const Json& figure) {
  const std::string text = figure.value("rule", "");
  return text.substr(0, text.find('('));
}

std::optional<Goal> select_goal(const Json& figure) {
  static const std::set<std::string> kQuick{"krum", "multi_krum", "guarded_mean", "cge", "monna"};
  if (figure["n"].get<int>() > 64 || kQuick.count(rule_name(figure)) == 0) return std::nullopt;
  return Goal{"seconds", 20e-6, false};
}

/// The goal is a multiple of the time of NCCL's sum in the same run. With NVLS the switches reduce
/// for NCCL's sum, which they cannot do for a robust rule.
std::optional<Goal> all_reduce_goal(const Json& figure) {
  const int n = figure["n"];
  if (n == 1 || figure["gpus"].get<int>() != n ||
      figure["bytes"].get<std::int64_t>() < kAllReduceBytes) {
    return std::nullopt;
  }
  const std::string algorithm = figure["algorithm"];
  const bool by_switches = figure["nvls"];
  if (algorithm == "fused") return Goal{"ratio", by_switches ? 1.35 : 1.1, false};
  if (algorithm == "sharded" && !by_switches) return Goal{"ratio", 1.25, false};
  return std::nullopt;
}

}  // namespace

std::optional<Goal> goal_of(const Json& figure) {
  const std::string step = figure["step"];
  if (step == "select") return select_goal(figure);
  if (step == "all_reduce") return all_reduce_goal(figure);
  const int n = figure["n"];
  const std::string dtype = figure["dtype"];
  if (figure["d"].get<std::int64_t>() < kColumns || dtype == "float64") return std::nullopt;
  if (step == "distances" && n <= 64) return Goal{"share", n <= 16 ? 0.85 : 0.60};
  if (step == "sketch") return Goal{"share", 0.8};
  if (step == "columns" && n <= 16 && dtype == "float32") return Goal{"copy_share", 0.85};
  if (step == "columns" && n == 32) return Goal{"copy_share", 0.60};
  if (step == "aggregate" && rule_name(figure) == "krum" && n == 16 && dtype == "float32") {
    return Goal{"share", 1 / 1.15};
  }
  return std::nullopt;
}

void add_goal(Json& figure) {
  const std::optional<Goal> goal = goal_of(figure);
  if (!goal) return;
  figure["goal"] = {{"key", goal->key}, {goal->at_least ? "least" : "most", goal->bound}};
  figure["met"] = goal->met(figure);
}

}  // namespace byzccl::bench
