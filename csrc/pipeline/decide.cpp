// SPDX-License-Identifier: MIT
#include "csrc/pipeline/decide.hpp"

#include <byzccl/rules/grid.hpp>
#include <optional>

#include "csrc/pipeline/registered_selection.hpp"
#include "csrc/rule/registry.hpp"

namespace byzccl {

std::size_t sums_count(const Plan& plan, Squares squares) {
  if (squares == Squares::kUnfiltered) return rules::pair_count(plan.ranks + 1);  // with norms
  const int count = squares == Squares::kNorms ? plan.n : rules::pair_count(plan.lines);
  return static_cast<std::size_t>(count);
}

std::shared_ptr<void> allocate_zeros(Device& device, std::size_t bytes) {
  std::shared_ptr<void> memory = device.allocate(bytes);
  device.clear(memory.get(), bytes);
  return memory;
}

Selection decide(const Plan& plan, const Votes& votes, DType dtype, Device& device,
                 const SourceOfSums& sums, Phases& phases, BudgetUse* budget,
                 SelectionPeers* peers) {
  Selection selection{plan, votes, device.allocate(rules::decision_bytes(plan))};
  // A selector writes all but the scales, which only weights and pre-aggregations read.
  const bool saves_launch = device.enqueues() && plan.needs_distances &&
                            !plan.has_pre_aggregations() && votes.are_plain();
  if (!saves_launch) device.clear(selection.memory.get(), rules::decision_bytes(plan));
  if (plan.rows == 0) return selection;  // the combiner uses the vectors directly
  const rules::Decision decision = selection.decision();
  const std::size_t n = static_cast<std::size_t>(plan.n);
  const std::size_t norm_bytes = n * sizeof(double);

  // 1. Norms, from which clip and arc derive the scale of each row. They need a separate pass: D is
  //    between the scaled rows, and deriving it from unscaled distances would lose precision.
  std::shared_ptr<void> norms;
  if (plan.needs_norms) {
    const Sums parts = sums(Squares::kNorms, decision);
    norms = allocate_zeros(device, norm_bytes);
    double* const total = static_cast<double*>(norms.get());
    device.add_shards(static_cast<const double*>(parts.memory.get()), parts.shards, n, total);
    if (votes.on_device) {
      votes.on_device->device->scale(*votes.on_device, plan, total, decision);
    } else {
      device.scale(plan, total, decision);
    }
  }

  // 2. x -> D [lines, n].
  Sums parts;
  if (plan.needs_distances) parts = sums(Squares::kDistances, decision);
  const Timed timed(phases.select);
  double* D = nullptr;
  if (plan.needs_distances) {
    selection.distances = device.allocate(static_cast<std::size_t>(plan.lines) * norm_bytes);
    D = static_cast<double*>(selection.distances.get());
    device.assemble(static_cast<const double*>(parts.memory.get()), parts.shards, plan.lines,
                    plan.n, D);
    // The norm of a scaled row is known by definition.
    if (!norms) norms = parts.norms;
    if (plan.has_norm_line() && norms) device.copy(D + n * n, norms.get(), norm_bytes);
  }

  // 3. D -> W [rows, n].
  std::optional<rules::BudgetCall> call;
  if (budget != nullptr) call = budget->next(plan, votes, selection.budget_record);
  if (call) call->norms = plan.has_norm_line() ? D + n * n : static_cast<double*>(norms.get());
  if (votes.on_device) {
    votes.on_device->device->select(*votes.on_device, plan, {D, dtype}, decision,
                                    call ? &*call : nullptr);
    return selection;
  }
  if (is_registered(plan.kind)) {
    select_registered(selection, dtype, device, peers);
  } else {
    device.select(plan, {D, dtype}, decision);
  }
  if (call) device.apply_budget(plan, *call, D, decision);
  if (votes.differ() && takes_weights(plan)) device.weigh(votes.weights, decision);
  return selection;
}

Selection decide_mean(Votes votes, Device& device) {
  if (votes.on_device) votes.on_device->of_rule = votes.on_device->of_mean;
  Phases unreported;
  return decide(plan(Rule(), votes), votes, DType::kFloat32, device, nullptr, unreported);
}

}  // namespace byzccl
