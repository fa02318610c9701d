// SPDX-License-Identifier: MIT
#include "csrc/pipeline/local_selection.hpp"

#include <byzccl/rules/grid.hpp>
#include <cstdint>
#include <utility>
#include <vector>

#include "csrc/device/cpu/formed_rows.hpp"

namespace byzccl {

Selection decide_locally(const Plan& plan, const Votes& votes, const Rows& rows, Device& device,
                         Phases& phases) {
  // A single pass covers all shards and accumulates their sums.
  const rules::Grid grid = rules::grid(rows.columns, votes.ranks);
  std::vector<std::int64_t> ends;
  for (int k = 1; k <= grid.n; ++k) ends.push_back(grid.first_tile(k));
  const auto measure = [&](Squares squares, const rules::Decision& decision) -> Sums {
    const Timed timed(phases.distances);
    std::shared_ptr<void> memory = device.allocate(sums_count(plan, squares) * sizeof(double));
    double* const total = static_cast<double*>(memory.get());
    if (squares == Squares::kNorms) {
      cpu::formed_norms(plan, rows, grid.tile, ends, total);
    } else {
      const double* const scales = plan.needs_norms ? decision.scales : nullptr;
      cpu::formed_distances(plan, scales, rows, grid.tile, ends, total);
    }
    return {std::move(memory)};
  };
  return decide(plan, votes, rows.dtype, device, measure, phases);
}

}  // namespace byzccl
