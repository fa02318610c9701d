// SPDX-License-Identifier: MIT
// A kernel launch, whose blocks run interleaved.

#pragma once

#include <cstdint>
#include <list>
#include <random>

#include "ptx_on_cpu/warp.hpp"

namespace ptx_on_cpu {

/// The seed of all random choices: the environment variable PTX_SEED, or 1.
unsigned seed();

/// Numbers of instructions, as counted by Warp::count().
struct Counts {
  std::uint64_t all = 0;
  std::uint64_t busiest_warp = 0;
};

/// A grid that has started. Other grids may run between its turns, so grids can wait for each
/// other.
class RunningGrid {
 public:
  /// @param launch    must outlive the grid
  /// @param together  whether all blocks run concurrently, instead of a few at a time
  RunningGrid(const Launch& launch, bool together);
  ~RunningGrid();

  /// Runs a random subset of the blocks for a random time. Returns whether all blocks have ended.
  /// @throws Fault
  bool take_turn();
  /// The instructions of the finished blocks.
  Counts counts() const { return counts_; }

 private:
  class Block;

  const Launch& launch_;
  const bool together_;
  const GridNumbers numbers_;
  std::minstd_rand random_{seed()};
  std::list<Block> running_;
  unsigned next_ = 0;  // the next block to start
  Counts counts_;
};

}  // namespace ptx_on_cpu
