// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/grid.hpp"

#include <algorithm>
#include <cstdlib>

namespace ptx_on_cpu {
namespace {

/// The maximum number of instructions that a warp runs before the next warp's turn.
constexpr unsigned kSlice = 4096;
constexpr unsigned kBlocksAtATime = 4;

}  // namespace

class RunningGrid::Block {
 public:
  Block(const Launch& grid, const GridNumbers& numbers, unsigned index)
      : shared_(grid.shared_bytes), history_(numbers, index) {
    const unsigned warps = (grid.threads + kLanes - 1) / kLanes;
    for (unsigned i = 0; i < warps; ++i) {
      warps_.emplace_back(grid, shared_, history_, index, static_cast<int>(i));
    }
  }

  void run(int slice) {
    int steps = 0;
    for (Warp& warp : warps_) steps += warp.run(slice);
    if (steps == 0 && !ended()) pass_barrier();
  }

  void add_to(Counts& counts) const {
    for (const Warp& warp : warps_) {
      counts.all += warp.count();
      counts.busiest_warp = std::max(counts.busiest_warp, warp.count());
    }
  }

  bool ended() const {
    return std::all_of(warps_.begin(), warps_.end(), [](const Warp& warp) { return warp.ended(); });
  }

 private:
  /// Called when no warp can make progress otherwise.
  void pass_barrier() {
    const Instruction* barrier = nullptr;
    for (const Warp& warp : warps_) barrier = barrier != nullptr ? barrier : warp.barrier();
    for (Warp& warp : warps_) {
      if (warp.barrier() == barrier && barrier != nullptr) continue;
      warp.fail(barrier != nullptr ? *barrier : Instruction{},
                "some threads wait for others that never come");
    }
    shared_.meet();
    history_.meet();
    for (Warp& warp : warps_) warp.leave_barrier();
  }

  SharedMemory shared_;
  BlockHistory history_;
  std::list<Warp> warps_;
};

unsigned seed() {
  const char* const text = std::getenv("PTX_SEED");
  return text == nullptr ? 1 : static_cast<unsigned>(std::atoi(text));
}

RunningGrid::RunningGrid(const Launch& launch, bool together)
    : launch_(launch), together_(together), numbers_(launch.blocks) {}

RunningGrid::~RunningGrid() = default;

bool RunningGrid::take_turn() {
  while (next_ < launch_.blocks && (together_ || running_.size() < kBlocksAtATime)) {
    running_.emplace_back(launch_, numbers_, next_++);
  }
  for (Block& block : running_) {
    if (random_() % 4 > 0) block.run(static_cast<int>(1 + random_() % kSlice));
  }
  running_.remove_if([&](const Block& block) {
    if (block.ended()) block.add_to(counts_);
    return block.ended();
  });
  return next_ == launch_.blocks && running_.empty();
}

}  // namespace ptx_on_cpu
