// SPDX-License-Identifier: MIT
#include "csrc/device/cpu/formed_rows.hpp"

#include <array>
#include <byzccl/rules/bucketing.hpp>
#include <cstddef>
#include <memory>
#include <vector>

#include "csrc/device/cpu/combine_columns.hpp"
#include "csrc/device/cpu/mix.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"

namespace byzccl::cpu {
namespace {

struct Formed {
  std::vector<const void*> x;  // the rows that are unmodified vectors; null is the zero vector
  std::vector<Mix> mixes;      // empty if all rows are unmodified vectors
};

Formed form(const Plan& plan, const double* scales, const Rows& vectors) {
  Formed formed;
  if (plan.bucket == 0 && scales == nullptr) {
    formed.x.assign(vectors.x.begin(), vectors.x.begin() + plan.ranks);
    return formed;
  }
  std::array<std::uint8_t, kMaxVectors> order;
  std::array<std::uint8_t, kMaxVectors> bucket;
  if (plan.bucket > 0) rules::assign_buckets(plan, order.data(), bucket.data());
  formed.mixes.resize(static_cast<std::size_t>(plan.n));
  for (std::size_t rank = 0; rank < static_cast<std::size_t>(plan.ranks); ++rank) {
    const std::size_t row = plan.bucket > 0 ? bucket[rank] : rank;
    Mix& mix = formed.mixes[row];
    mix.absent = scales != nullptr && scales[row] < 0;
    if (mix.absent) continue;
    mix.x.push_back(vectors.x[rank]);
    mix.weights.push_back(1);
    mix.divisor = static_cast<double>(mix.x.size());
    if (scales != nullptr) mix.scale = scales[row];
  }
  for (const Mix& mix : formed.mixes) formed.x.push_back(mix.x.empty() ? nullptr : mix.x[0]);
  return formed;
}

/// A mix that copies `row`, or that gives zeros if `row` is null.
Mix copy_of(const void* row) {
  Mix mix;
  if (row == nullptr) return mix;
  mix.x.push_back(row);
  mix.weights.push_back(1);
  return mix;
}

}  // namespace

void formed_distances(const Plan& plan, const double* scales, const Rows& vectors,
                      std::int64_t tile, std::span<const std::int64_t> ends, double* total) {
  if (plan.needs_centre && !vectors.has_previous(plan)) {
    const auto centre = std::make_unique_for_overwrite<std::byte[]>(
        static_cast<std::size_t>(vectors.columns) * size_of(vectors.dtype));
    combine_columns(vectors, {}, plan.window, centre.get());
    std::vector<const void*> x(vectors.x.begin(), vectors.x.end());
    x.push_back(centre.get());  // where a previous output would be
    return formed_distances(plan, scales, {x, vectors.columns, vectors.dtype}, tile, ends, total);
  }
  Formed formed = form(plan, scales, vectors);
  for (int line = plan.n; line < plan.lines; ++line) {
    const void* row = vectors.has_previous(plan) ? vectors.x.back() : nullptr;
    formed.x.push_back(row);
    if (!formed.mixes.empty()) formed.mixes.push_back(copy_of(row));
  }
  pairwise_distances({formed.x, vectors.columns, vectors.dtype}, tile, ends, total, formed.mixes);
}

void formed_norms(const Plan& plan, const Rows& vectors, std::int64_t tile,
                  std::span<const std::int64_t> ends, double* total) {
  const Formed formed = form(plan, nullptr, vectors);
  squared_norms({formed.x, vectors.columns, vectors.dtype}, tile, ends, total, formed.mixes);
}

}  // namespace byzccl::cpu
