// SPDX-License-Identifier: MIT
// How the distance kernels split columns into strips. Host and device run the same code, and host
// tests check it for every n. Together with the kernels, it makes the order of every sum depend
// only on the tile size, n and the type.

#pragma once

#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/team.hpp>
#include <cstdint>

namespace byzccl::kernels {

/// The maximum number of rows whose pairs all fit the registers of one thread: 120 sums in float32,
/// 28 in float64.
template <class C>
inline constexpr int kRegisterRows = sizeof(C) == 8 ? 8 : 16;

/// Consecutive columns.
struct ColumnRange {
  std::int64_t begin = 0;
  std::int64_t end = 0;
};

/// Every tile is cut into `per_tile` strips of `width` columns, one block each, so that one shard,
/// of about 64 tiles, fills the GPU.
struct Strips {
  std::int64_t columns = 0;
  std::int64_t tile = 1;
  std::int64_t width = 1;
  int per_tile = 1;

  BYZCCL_HD std::int64_t tiles() const { return (columns + tile - 1) / tile; }
  BYZCCL_HD std::int64_t count() const { return tiles() * per_tile; }
  /// Columns of strip `index`, counted tile by tile; the range may be empty.
  BYZCCL_HD ColumnRange at(std::int64_t index) const {
    const std::int64_t tile_begin = index / per_tile * tile;
    const std::int64_t tile_end = smaller(tile_begin + tile, columns);
    const std::int64_t begin = smaller(tile_begin + index % per_tile * width, tile_end);
    return {begin, smaller(begin + width, tile_end)};
  }
  BYZCCL_HD static std::int64_t smaller(std::int64_t a, std::int64_t b) { return a < b ? a : b; }
};

/// Splits `columns` columns, in tiles of `tile` (a multiple of 1024), into strips. A strip has at
/// most 8192 columns, or 4096 above 16 rows, where columns cost more. A tile gets enough strips
/// that a shard has as many strips as blocks can run concurrently.
BYZCCL_HD inline Strips strips(std::int64_t columns, std::int64_t tile, int n) {
  const std::int64_t units = tile / 1024;
  const std::int64_t most = n <= 16 ? 8 : 4;
  const std::int64_t least_count = n <= 8 ? 8 : n <= 32 ? 4 : 1;
  const std::int64_t widest = Strips::smaller(most, (units + least_count - 1) / least_count);
  const std::int64_t per_tile = (units + widest - 1) / widest;
  return {columns, tile, (units + per_tile - 1) / per_tile * 1024, static_cast<int>(per_tile)};
}

}  // namespace byzccl::kernels
