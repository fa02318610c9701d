// SPDX-License-Identifier: MIT
// A kernel launch, whose blocks run interleaved.

#pragma once

#include <cstdint>
#include <list>
#include <random>

#include "ptx_on_cpu/warp.hpp"

namespace ptx_on_cpu {

/// Of all draws: PTX_SEED in the environment, or 1.
unsigned seed();

/// A grid that has begun. Others may run between its turns, so grids may wait for each other.
class RunningGrid {
 public:
  /// @param launch    is to outlive the grid
  /// @param together  all blocks run at a time, not just a few
  RunningGrid(const Launch& launch, bool together);
  ~RunningGrid();

  /// Runs some blocks for a while, both by a draw. Returns whether all have ended.
  /// @throws Fault
  bool take_turn();
  /// The instructions of the blocks that have ended, as Warp::count() has them.
  std::uint64_t count() const { return count_; }

 private:
  class Block;

  const Launch& launch_;
  const bool together_;
  const GridNumbers numbers_;
  std::minstd_rand random_{seed()};
  std::list<Block> running_;
  unsigned next_ = 0;  // block
  std::uint64_t count_ = 0;
};

}  // namespace ptx_on_cpu
