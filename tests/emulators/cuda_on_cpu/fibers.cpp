// SPDX-License-Identifier: MIT
// Runs the lanes of a grid as fibers of one thread. The next lane is drawn at random from the
// runnable lanes of the resident blocks, so the same seed gives the same run.

#include <chrono>
#include <deque>
#include <memory>
#include <mutex>
#include <random>
#include <thread>

#include "cuda_on_cpu/block.hpp"
#include "cuda_on_cpu/fiber.hpp"

namespace cuda_on_cpu {
namespace {

class FiberBlock;

struct FiberLane {
  FiberBlock* block = nullptr;
  unsigned index = 0;
  unsigned shuffles = 0;
  Fiber* fiber = nullptr;
};

/// The runnable lanes.
class Ready {
 public:
  void add(FiberLane* lane) { lanes_.push_back(lane); }
  void add(const std::vector<FiberLane*>& lanes) {
    lanes_.insert(lanes_.end(), lanes.begin(), lanes.end());
  }
  bool empty() const { return lanes_.empty(); }
  FiberLane* draw() {
    // A 32-bit division is several times faster on some processors.
    const unsigned k = static_cast<unsigned>(random_()) % static_cast<unsigned>(lanes_.size());
    std::swap(lanes_[k], lanes_.back());
    FiberLane* lane = lanes_.back();
    lanes_.pop_back();
    return lane;
  }

 private:
  std::vector<FiberLane*> lanes_;
  std::minstd_rand random_{static_cast<unsigned>(device().seed)};
};

/// The lanes that are waiting at a barrier or a shuffle.
struct Meeting {
  unsigned size = 0;
  std::vector<FiberLane*> waiting = {};
  std::source_location place = {};
};

class FiberBlock final : public Block {
 public:
  /// @param first  the fiber of lane 0; the others follow it in the pool
  FiberBlock(const GridShape& shape, uint3 index, Ready& ready, FiberPool& pool, std::size_t first,
             const std::function<void()>& body)
      : Block(shape, index), ready_(ready), all_{size()}, warps_(warps()), lanes_(size()) {
    for (unsigned w = 0; w < warps(); ++w) warps_[w].meeting.size = warp_size(w);
    for (unsigned i = 0; i < size(); ++i) {
      lanes_[i].block = this;
      lanes_[i].index = i;
      lanes_[i].fiber = &pool.at(first + i);
      lanes_[i].fiber->start(&body);
      ready_.add(&lanes_[i]);
    }
  }

  /// Runs a lane until it waits or finishes. Returns true when the whole block has finished.
  bool go_on(FiberLane* lane) {
    enter(lane->index);
    running_ = lane;
    lane->fiber->resume();
    if (lane->fiber->done()) ++done_;
    return done_ == size();
  }

  void barrier(std::source_location here) override {
    if (device().barriers != nullptr) device().barriers->insert({here.file_name(), here.line()});
    if (!is_dropped(here)) meet(all_, here);
  }

  void shuffle(int lane_mask, const void* value, void* result, std::size_t bytes,
               std::source_location here) override {
    FiberLane* const lane = running_;
    Warp& warp = warps_[lane->index / kWarp];
    // Two sets of slots suffice, because no lane gets two shuffles ahead of another.
    auto& slots = warp.slots[lane->shuffles++ % 2];
    std::memcpy(&slots[lane->index % kWarp], value, bytes);
    meet(warp.meeting, here);
    std::memcpy(result, &slots[(lane->index ^ static_cast<unsigned>(lane_mask)) % kWarp], bytes);
  }

  void back_off() override {
    backed_off_ = true;
    ready_.add(running_);
    running_->fiber->suspend();
  }

  /// Whether a lane has backed off since the last call.
  bool take_back_off() { return std::exchange(backed_off_, false); }

  std::string stuck() const {
    std::string text = name() + ": " + std::to_string(done_) + " of " + std::to_string(size()) +
                       " lanes have ended";
    const auto add = [&](const Meeting& meeting) {
      if (meeting.waiting.empty()) return;
      text += ", " + std::to_string(meeting.waiting.size()) + " of " +
              std::to_string(meeting.size) + " wait at " + to_text(meeting.place);
    };
    add(all_);
    for (const Warp& warp : warps_) add(warp.meeting);
    return text;
  }

 private:
  struct Warp {
    std::uint64_t slots[2][kWarp] = {};
    Meeting meeting;
  };

  void meet(Meeting& meeting, std::source_location here) {
    if (!meeting.waiting.empty() && !is_same(meeting.place, here)) {
      throw DeviceError(name() + ": lanes meet at " + to_text(here) + " and at " +
                        to_text(meeting.place));
    }
    meeting.place = here;
    FiberLane* const lane = running_;
    meeting.waiting.push_back(lane);
    if (meeting.waiting.size() == meeting.size) {
      ready_.add(meeting.waiting);
      meeting.waiting.clear();
    }
    lane->fiber->suspend();
  }

  Ready& ready_;
  Meeting all_;
  std::vector<Warp> warps_;
  std::deque<FiberLane> lanes_;
  FiberLane* running_ = nullptr;
  unsigned done_ = 0;
  bool backed_off_ = false;
};

/// Detects when lanes have only been spinning for too long.
class Patience {
 public:
  bool is_over(bool backed_off) {
    if (!backed_off) {
      spins_ = 0;
      return false;
    }
    if (spins_++ == 0) since_ = Clock::now();
    // The lanes are waiting for another grid, which may need this CPU.
    if (spins_ % 64 == 0) std::this_thread::sleep_for(std::chrono::microseconds(50));
    return spins_ % 4096 == 0 && Clock::now() - since_ > device().patience;
  }

 private:
  using Clock = std::chrono::steady_clock;
  unsigned spins_ = 0;
  Clock::time_point since_;
};

void run_lanes(const GridShape& shape, const std::function<void()>& lane, FiberPool& pool) {
  const std::vector<unsigned> order = shuffled(shape.blocks.x, device().seed);
  const unsigned resident = shape.resident();
  Ready ready;
  std::vector<std::unique_ptr<FiberBlock>> blocks(resident);
  unsigned next = 0;
  const auto begin_block = [&](unsigned slot) {
    blocks[slot] = next == shape.blocks.x
                       ? nullptr
                       : std::make_unique<FiberBlock>(shape, uint3{order[next], 0, 0}, ready, pool,
                                                      std::size_t{slot} * shape.threads.x, lane);
    if (blocks[slot]) ++next;
  };
  for (unsigned slot = 0; slot < resident; ++slot) begin_block(slot);
  Patience patience;
  while (!ready.empty()) {
    FiberLane* const drawn = ready.draw();
    FiberBlock* const block = drawn->block;
    if (block->go_on(drawn)) {
      for (unsigned slot = 0; slot < resident; ++slot) {
        if (blocks[slot].get() == block) {
          begin_block(slot);
          break;
        }
      }
    } else if (patience.is_over(block->take_back_off())) {
      throw DeviceError("lanes spin for too long; " + block->stuck());
    }
  }
  for (const auto& block : blocks) {
    if (block) throw DeviceError("a barrier that some lane does not reach; " + block->stuck());
  }
}

/// The pools that no grid uses. Entering a new stack costs more than most kernels, and many streams
/// run only a few, so a pool serves one thread after another.
class IdlePools {
 public:
  std::unique_ptr<FiberPool> take() {
    const std::lock_guard lock(mutex_);
    if (pools_.empty()) return std::make_unique<FiberPool>();
    std::unique_ptr<FiberPool> pool = std::move(pools_.back());
    pools_.pop_back();
    return pool;
  }
  void give_back(std::unique_ptr<FiberPool> pool) {
    const std::lock_guard lock(mutex_);
    pools_.push_back(std::move(pool));
  }

 private:
  std::mutex mutex_;
  std::vector<std::unique_ptr<FiberPool>> pools_;
};

}  // namespace

void run_fibers(const GridShape& shape, const std::function<void()>& lane) {
  static auto& idle = *new IdlePools;  // never destroyed: streams outlive main
  std::unique_ptr<FiberPool> pool = idle.take();
  run_lanes(shape, lane, *pool);  // An error discards the pool, whose lanes never resume.
  idle.give_back(std::move(pool));
}

}  // namespace cuda_on_cpu
