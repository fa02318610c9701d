// SPDX-License-Identifier: MIT
// Measures how the rules' selection time grows with the number of vectors, on one thread.

#include <algorithm>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/scaling.hpp>
#include <byzccl/rules/select.hpp>

#include "benchmarks/cpu/suite.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/device/device.hpp"

namespace byzccl::bench {
namespace {

constexpr std::int64_t kColumns = 1000;

/// Returns the distance matrix D [n + 1, n]. Its last row holds the squared norms, which equal the
/// distances to the initial previous output and approximate the distances to the centre.
std::vector<double> distance_matrix(const Shape& shape) {
  Vectors vectors(shape);
  vectors.x.push_back(nullptr);  // the zero vector
  const std::int64_t ends[] = {1};
  std::vector<double> sums(rules::pair_count(shape.n + 1));
  cpu::pairwise_distances({vectors.x, shape.d, shape.dtype},
                          rules::grid(kColumns, shape.n + 1).tile, ends, sums.data());
  std::vector<double> D(static_cast<std::size_t>(shape.n) * (shape.n + 1));
  make_cpu_device()->assemble(sums.data(), 1, shape.n + 1, shape.n, D.data());
  return D;
}

void selection(State& state, const Case& which) {
  const std::vector<double> D = distance_matrix(which);
  Plan plan = which.plan();
  if (plan.needs_own) plan.own = 0;
  std::vector<double> memory(rules::decision_bytes(plan) / sizeof(double) + 1);
  std::vector<double> scratch(rules::select_scratch_bytes(plan) / sizeof(double) + 1);
  const rules::Decision decision = rules::decision_at(plan, memory.data());
  std::vector<double> norms(which.n);
  time_best(state, [&] {
    if (plan.needs_norms) {
      std::copy(D.end() - which.n, D.end(), norms.begin());
      rules::scale_rows(rules::Solo{}, plan, norms.data(), decision);
    }
    rules::select(rules::Solo{}, plan, {D.data(), which.dtype}, decision, scratch.data());
  });
}

/// Whether the rule's selection depends on distances or norms.
bool selects(const Plan& plan) {
  return plan.rows > 0 && (plan.needs_distances || plan.needs_norms);
}

}  // namespace

void add_selection_cases() {
  for (const Shape& shape : shapes({DType::kFloat32}, {8, 16, 32, 64, 128, 256}, {kColumns})) {
    if (shape.d != kColumns) continue;  // The selection does not depend on d.
    for (const std::string& rule : rule_texts(shape, selects)) {
      add_case({shape, "select", rule}, selection);
    }
  }
}

}  // namespace byzccl::bench
