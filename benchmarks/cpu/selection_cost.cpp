// SPDX-License-Identifier: MIT
// Measures how the rules' selection time grows with the number of vectors, compared with computing
// the distance matrix D for vectors of 1,000 elements, on one thread.

#include <algorithm>
#include <byzccl/cpu.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/scaling.hpp>
#include <byzccl/rules/select.hpp>

#include "benchmarks/cpu/suite.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/device/device.hpp"

namespace byzccl::bench {
namespace {

constexpr std::int64_t kColumns = 1000;

/// Computes the squared distances between all pairs of rows.
void pair_sums(const Rows& rows, std::vector<double>& sums) {
  const int count = static_cast<int>(rows.x.size());
  const std::int64_t ends[] = {1};
  sums.resize(rules::pair_count(count));
  cpu::pairwise_distances(rows, rules::grid(kColumns, count).tile, ends, sums.data());
}

/// Returns the distance matrix D [n + 1, n]. Its last row holds the squared norms, which equal the
/// distances to the initial previous output and approximate the distances to the centre.
std::vector<double> distance_matrix(const Shape& shape) {
  Vectors vectors(shape);
  vectors.x.push_back(nullptr);  // the zero vector
  std::vector<double> sums;
  pair_sums({vectors.x, shape.d, shape.dtype}, sums);
  std::vector<double> D(static_cast<std::size_t>(shape.n) * (shape.n + 1));
  make_cpu_device()->assemble(sums.data(), 1, shape.n + 1, shape.n, D.data());
  return D;
}

void serial_distances(State& state, const Case& which) {
  set_threads(1);
  const Vectors vectors(which);
  std::vector<double> sums;
  time_best(state, [&] { pair_sums({vectors.x, which.d, which.dtype}, sums); });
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
    add_case({shape, "serial_distances"}, serial_distances);
    for (const std::string& rule : rule_texts(shape, selects)) {
      add_case({shape, "select", rule}, selection);
    }
  }
}

}  // namespace byzccl::bench
