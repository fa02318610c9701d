// SPDX-License-Identifier: MIT
// Each kind of processor sums a tile in its own way, so D differs between kinds in the last bits:
//
//   kind          parallel sums of float32, float64   rounds a square before adding it
//   AVX3          16, 8                               no
//   AVX2          8, 4                                no
//   SSE4          4, 2                                yes
//   SCALAR        1, 1                                yes
//   NEON          4, 2                                no
//
// With L parallel sums, column c of a tile goes to sum c mod L. In bfloat16, two adjacent columns
// share a sum. Newer versions of Highway add names such as AVX3_ZEN4, which give the bits of their
// base kind, although ranks compare kinds by name. tests/cuda/golden_bits.txt has the bits of GPUs.
//
// Everything else is the same on all processors, apart from the sign of a zero and the sign and
// payload of a NaN. That requires no floating-point atomics and no fast-math anywhere.
//
// `clip` and `arc` need a separate pass for the norms. Deriving the scaled distances from the
// unscaled ones would cancel the digits that decide.

#include "csrc/device/cpu/pairwise_distances.hpp"

#include <algorithm>
#include <byzccl/cpu.hpp>
#include <byzccl/rules/grid.hpp>
#include <memory>
#include <vector>

#include "csrc/device/cpu/float_mode.hpp"
#include "csrc/device/cpu/loops.hpp"
#include "csrc/device/cpu/strip.hpp"
#include "csrc/device/cpu/targets.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "csrc/device/cpu/pairwise_distances.cpp"
#include <hwy/foreach_target.h>

#include "csrc/device/cpu/tile_sums-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

void strip_sums(const Strip& strip, DType dtype, double* out) {
  with_dtype(dtype, [&]<class T>(Type<T>) HWY_ATTR { StripSums<T>(strip).run(out); });
}

std::string_view name_of_target() { return hwy::TargetName(HWY_TARGET); }

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace byzccl::cpu {
namespace {

HWY_EXPORT(strip_sums);
HWY_EXPORT(name_of_target);

// The bytes of tile sums that are buffered before they are added in order.
constexpr std::int64_t kBatchBytes = std::int64_t{4} << 20;

// The tiles per strip. Large strips amortize their setup cost; small ones balance the threads.
std::int64_t strip_tiles(std::int64_t tile_elements, std::span<const std::int64_t> ends) {
  if (ends.empty()) return 1;
  const std::int64_t share = ends.back() * tile_elements / (std::int64_t{8} * threads());
  const std::int64_t elements = std::clamp(share, std::int64_t{1} << 16, std::int64_t{1} << 21);
  return std::max<std::int64_t>(1, elements / tile_elements);
}

}  // namespace

void add_tiles(const Pass& pass, double* total, const AddStrip& add) {
  const std::int64_t count_of_sums = pass.sums;
  std::fill_n(total, count_of_sums, 0.0);
  if (count_of_sums == 0 || pass.ends.empty() || pass.ends.back() == 0) return;
  const FloatMode mode;
  const std::int64_t tiles = pass.ends.back();
  const std::int64_t strip = strip_tiles(pass.tile * pass.together, pass.ends);
  const std::int64_t batch =
      std::max<std::int64_t>(kBatchBytes / (8 * count_of_sums * strip), 16) * strip;
  const auto sums =
      std::make_unique_for_overwrite<double[]>(std::min(batch, tiles) * count_of_sums);
  std::vector<double> shard(static_cast<std::size_t>(count_of_sums), 0.0);
  auto end = std::find_if(pass.ends.begin(), pass.ends.end(), [](std::int64_t e) { return e > 0; });
  for (std::int64_t first = 0; first < tiles; first += batch) {
    const std::int64_t count = std::min(batch, tiles - first);
    const std::int64_t columns = std::min(count * pass.tile, pass.columns - first * pass.tile);
    parallel((count + strip - 1) / strip, columns * pass.rows, [&](std::int64_t item) {
      const std::int64_t from = item * strip * pass.tile;
      double* const out = sums.get() + item * strip * count_of_sums;
      // Zeroing them here leaves the sums in the cache of the thread that adds to them.
      std::fill_n(out, std::min(strip, count - item * strip) * count_of_sums, 0.0);
      add(first * pass.tile + from, std::min(strip * pass.tile, columns - from), out);
    });
    for (std::int64_t t = 0; t < count; ++t) {
      for (std::int64_t p = 0; p < count_of_sums; ++p) shard[p] += sums[t * count_of_sums + p];
      if (first + t + 1 < *end) continue;
      for (std::int64_t p = 0; p < count_of_sums; ++p) total[p] += shard[p];
      std::fill(shard.begin(), shard.end(), 0.0);
      while (end != pass.ends.end() && *end <= first + t + 1) ++end;
    }
  }
}

void add_distances(const Strip& strip, DType dtype, double* out) {
  HWY_DYNAMIC_DISPATCH(strip_sums)(strip, dtype, out);
}

void add_norms(const Strip& strip, DType dtype, double* out) {
  const auto n = static_cast<std::size_t>(strip.n);
  std::vector<double> sums(static_cast<std::size_t>((strip.columns + strip.tile - 1) / strip.tile));
  for (std::size_t i = 0; i < n; ++i) {  // the distance between each row and the zero vector
    const void* const x[] = {strip.x[i], nullptr};
    const Mix pair[] = {strip.mixes == nullptr ? Mix{} : strip.mixes[i], Mix{}};
    for (std::size_t t = 0; t < sums.size(); ++t) sums[t] = out[t * n + i];
    add_distances({strip.mixes == nullptr ? nullptr : pair, x, 2, strip.first_column, strip.columns,
                   strip.tile},
                  dtype, sums.data());
    for (std::size_t t = 0; t < sums.size(); ++t) out[t * n + i] = sums[t];
  }
}

void pairwise_distances(const Rows& rows, std::int64_t tile, std::span<const std::int64_t> ends,
                        double* total, std::span<const Mix> mixes) {
  const int n = static_cast<int>(rows.x.size());
  const Pass pass{rows.columns, tile, ends, n, n, rules::pair_count(n)};
  add_tiles(pass, total, [&](std::int64_t column, std::int64_t columns, double* out) {
    add_distances({mixes.empty() ? nullptr : mixes.data(), rows.x.data(), n, column, columns, tile},
                  rows.dtype, out);
  });
}

void squared_norms(const Rows& rows, std::int64_t tile, std::span<const std::int64_t> ends,
                   double* total, std::span<const Mix> mixes) {
  const int n = static_cast<int>(rows.x.size());
  const Pass pass{rows.columns, tile, ends, n, 1, n};
  add_tiles(pass, total, [&](std::int64_t column, std::int64_t columns, double* out) {
    add_norms({mixes.empty() ? nullptr : mixes.data(), rows.x.data(), n, column, columns, tile},
              rows.dtype, out);
  });
}

std::string_view target_name() { return HWY_DYNAMIC_DISPATCH(name_of_target)(); }

}  // namespace byzccl::cpu

#endif  // HWY_ONCE
