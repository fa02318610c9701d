// SPDX-License-Identifier: MIT
#include "csrc/pipeline/registered_selection.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/reach.hpp>
#include <byzccl/rules/select_pre_aggregated.hpp>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <numeric>
#include <span>

#include "csrc/device/cpu/float_mode.hpp"
#include "csrc/rule/registry.hpp"

namespace byzccl {
namespace {

/// Returns why these are not the weights of a mean of n vectors, or "" if they are.
std::string find_weight_error(std::span<const double> weights, int n) {
  if (std::ssize(weights) != n) {
    return concat("it returned ", weights.size(), " weights for ", n, " vectors");
  }
  for (int i = 0; i < n; ++i) {
    if (std::isfinite(weights[i]) && weights[i] >= 0) continue;
    return concat("its weights must be finite and not negative, got weights[", i,
                  "] = ", weights[i]);
  }
  const double sum = std::accumulate(weights.begin(), weights.end(), 0.0);
  if (sum > 0 && std::isfinite(sum)) return "";
  return concat("its weights must have a positive and finite sum, got ", sum);
}

/// Calls the function for the rows `kept` of D.
FunctionCall call_function(const Plan& plan, const double* D, std::span<const int> kept) {
  const auto n = static_cast<int>(kept.size());
  FunctionCall call;
  call.distances.reserve(kept.size() * kept.size());
  for (const std::size_t i : kept) {
    for (const int j : kept) call.distances.push_back(D[i * plan.n + j]);
  }
  try {
    call.weights = (*function_of(plan.kind))({n, call.distances}, plan.f - (plan.n - n));
    call.failure = find_weight_error(call.weights, n);
  } catch (const std::exception& error) {
    call.failure = concat("it raised ", error.what());
  } catch (...) {
    call.failure = "it raised something that is no std::exception";
  }
  return call;
}

/// Equal weights become a mean that is divided once, which gives the bits of the library's rules.
void write_weights(std::span<const double> weights, std::span<const int> kept,
                   const rules::Decision& decision) {
  const double largest = std::ranges::max(weights);
  const auto ones = std::ranges::count(weights, largest);
  const bool are_equal = ones + std::ranges::count(weights, 0.0) == std::ssize(weights);
  const double unit = are_equal ? largest : std::accumulate(weights.begin(), weights.end(), 0.0);
  for (std::size_t i = 0; i < kept.size(); ++i) decision.weights[kept[i]] = weights[i] / unit;
  decision.outcome->divisor = are_equal ? static_cast<double>(ones) : 0;
}

/// The counterpart of rules::select_by_distance(). At most f rows are broken unless it fails
/// closed.
template <class Index>
FunctionCall select_by_function(const Plan& plan, const rules::Distances& distances,
                                const rules::Decision& decision) {
  const rules::Solo team;
  std::fill_n(decision.weights, plan.n, 0.0);
  *decision.outcome = {.rows = 1};
  std::vector<Index> neighbors(static_cast<std::size_t>(plan.n) * plan.n);
  rules::sort_neighbors(team, plan.n, distances.D, neighbors.data());
  if (!rules::find_broken(team, plan, distances, neighbors.data(), decision)) {
    rules::fail_closed(team, plan, decision, rules::Failure::kTooManyBroken);
    return {};
  }
  std::vector<int> kept;
  for (int i = 0; i < plan.n; ++i) {
    if (decision.broken[i] == 0) kept.push_back(i);
  }
  FunctionCall call = call_function(plan, distances.D, kept);
  if (call.failure.empty()) write_weights(call.weights, kept, decision);
  return call;
}

/// The counterpart of rules::select(), in host memory.
FunctionCall select_on_host(const Plan& plan, const rules::Distances& distances,
                            const rules::Decision& decision) {
  const cpu::FloatMode mode;
  if (plan.n > kMaxVectors) return select_by_function<std::uint16_t>(plan, distances, decision);
  FunctionCall call;
  const auto rule = [&](const Plan& inner, const rules::Distances& D, const rules::Decision& made) {
    call = select_by_function<std::uint8_t>(inner, D, made);
  };
  if (plan.has_pre_aggregations()) {
    std::vector<double> scratch(rules::pre_aggregation_bytes(plan) / sizeof(double));
    rules::select_pre_aggregated(rules::Solo{}, plan, true, distances, decision, scratch.data(),
                                 rule);
  } else {
    rule(plan, distances, decision);
  }
  return call;
}

FunctionCall select_on_copies(const Selection& selection, DType dtype, Device& device) {
  const Plan& plan = selection.plan;
  const std::size_t bytes = rules::decision_bytes(plan);
  std::vector<double> D(static_cast<std::size_t>(plan.n) * plan.n);
  std::vector<double> decision(bytes / sizeof(double));
  device.read(D.data(), selection.distances.get(), D.size() * sizeof(double));
  if (plan.needs_norms) device.read(decision.data(), selection.memory.get(), bytes);  // the scales
  FunctionCall call =
      select_on_host(plan, {D.data(), dtype}, rules::decision_at(plan, decision.data()));
  device.write(selection.memory.get(), decision.data(), bytes);
  return call;
}

}  // namespace

void select_registered(const Selection& selection, DType dtype, Device& device,
                       SelectionPeers* peers) {
  const std::string_view name = row_of(selection.plan.kind).name;
  BYZCCL_CHECK(device.capture() == 0, "a CUDA graph cannot capture the rule ", name,
               ", whose function runs on the host");
  if (peers != nullptr) peers->await_distances();
  const auto* const D = static_cast<const double*>(selection.distances.get());
  const FunctionCall call = device.enqueues()
                                ? select_on_copies(selection, dtype, device)
                                : select_on_host(selection.plan, {D, dtype}, selection.decision());
  if (peers != nullptr) return peers->compare(call);
  BYZCCL_CHECK(call.failure.empty(), "the rule ", name, " failed: ", call.failure);
}

}  // namespace byzccl
