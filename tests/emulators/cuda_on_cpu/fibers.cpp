// SPDX-License-Identifier: MIT
// Runs the lanes of a grid as fibers of one thread. The next lane is drawn at random from the
// runnable lanes of the resident blocks, so the same seed gives the same run.

#include <algorithm>
#include <chrono>
#include <memory>
#include <mutex>
#include <random>
#include <thread>

#include "cuda_on_cpu/block.hpp"
#include "cuda_on_cpu/fiber.hpp"
#include "cuda_on_cpu/lane.hpp"

namespace cuda_on_cpu {
namespace {

class FiberBlock;

struct FiberLane {
  FiberBlock* block = nullptr;
  unsigned index = 0;
  Fiber* fiber = nullptr;  ///< null until the lane first runs
  // The shuffle at which the lane waits.
  unsigned partner = 0;
  const void* value = nullptr;
  void* result = nullptr;
};

/// The runnable lanes.
class Ready {
 public:
  void add(FiberLane* lane) { lanes_.push_back(lane); }
  void add(const std::vector<FiberLane*>& lanes) {
    lanes_.insert(lanes_.end(), lanes.begin(), lanes.end());
  }
  /// Shuffles come in long series, so the warp usually runs next, while its stacks are in the
  /// cache.
  void add_warp(const std::vector<FiberLane*>& lanes) {
    std::vector<FiberLane*>& to = below(8) == 0 ? lanes_ : first_;
    to.insert(to.end(), lanes.begin(), lanes.end());
  }
  bool empty() const { return lanes_.empty() && first_.empty(); }
  FiberLane* draw() {
    std::vector<FiberLane*>& from = first_.empty() ? lanes_ : first_;
    FiberLane* const lane = std::exchange(from[below(from.size())], from.back());
    from.pop_back();
    return lane;
  }

 private:
  /// The generator has 31 bits. A division would take as long as the switch to a lane.
  std::uint64_t below(std::uint64_t limit) { return random_() * limit >> 31; }

  std::vector<FiberLane*> lanes_;
  std::vector<FiberLane*> first_;
  std::minstd_rand random_{static_cast<unsigned>(device().seed)};
};

/// Lends fibers to the lanes of a grid. Lanes that never wait all get the same one, whose stack
/// stays in the cache.
class Fibers {
 public:
  Fibers(FiberPool& pool, const std::function<void()>& body) : pool_(pool), body_(body) {}

  Fiber* start() {
    if (idle_.empty()) idle_.push_back(&pool_.at(taken_++));
    Fiber* const fiber = idle_.back();
    idle_.pop_back();
    fiber->start(&body_);
    return fiber;
  }
  void give_back(Fiber* fiber) { idle_.push_back(fiber); }

 private:
  FiberPool& pool_;
  const std::function<void()>& body_;
  std::vector<Fiber*> idle_;
  std::size_t taken_ = 0;
};

/// The lanes that are waiting at a barrier or a shuffle.
struct Meeting {
  unsigned size = 0;
  std::vector<FiberLane*> waiting = {};
  std::source_location place = {};
};

/// A lane suspends in a tail call, because the processor mispredicts every return after a switch.
class FiberBlock final : public Block {
 public:
  FiberBlock(const GridShape& shape, uint3 index, Ready& ready)
      : Block(shape, index), ready_(ready), all_{size()}, warps_(warps()), lanes_(size()) {
    for (unsigned w = 0; w < warps(); ++w) warps_[w].size = warp_size(w);
    for (unsigned i = 0; i < size(); ++i) {
      lanes_[i] = {this, i};
      ready_.add(&lanes_[i]);
    }
  }

  /// Runs a lane until it waits or finishes. Returns true when the whole block has finished.
  bool go_on(FiberLane* lane, Fibers& fibers) {
    enter(lane->index);
    running_ = lane;
    if (lane->fiber == nullptr) lane->fiber = fibers.start();
    lane->fiber->resume();
    if (!lane->fiber->done()) return false;
    fibers.give_back(lane->fiber);
    return ++done_ == size();
  }

  void barrier(std::source_location here) override {
    if (device().barriers != nullptr) device().barriers->insert({here.file_name(), here.line()});
    if (is_dropped(here)) return;
    if (arrives_last(all_, here)) {
      ready_.add(all_.waiting);
      all_.waiting.clear();
    }
    running_->fiber->suspend();
  }

  void shuffle(int lane_mask, const void* value, void* result, std::size_t bytes,
               std::source_location here) override {
    FiberLane& own = *running_;
    own.partner = own.index ^ static_cast<unsigned>(lane_mask) % kWarp;
    own.value = value;
    own.result = result;
    if (Meeting& warp = warps_[own.index / kWarp]; arrives_last(warp, here)) {
      const bool is_ballot = lane_mask == kAllLanes;
      unsigned ballot = 0;
      if (is_ballot) {
        for (const FiberLane* lane : warp.waiting)
          ballot |= *static_cast<const unsigned*>(lane->value);
      }
      for (const FiberLane* lane : warp.waiting) {
        std::memcpy(lane->result, is_ballot ? &ballot : lanes_[lane->partner].value, bytes);
      }
      ready_.add_warp(warp.waiting);
      warp.waiting.clear();
    }
    own.fiber->suspend();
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
    for (const Meeting& warp : warps_) add(warp);
    return text;
  }

 private:
  bool arrives_last(Meeting& meeting, std::source_location here) {
    if (!meeting.waiting.empty() && !is_same(meeting.place, here)) diverge(here, meeting.place);
    meeting.place = here;
    meeting.waiting.push_back(running_);
    return meeting.waiting.size() == meeting.size;
  }

  [[noreturn]] void diverge(std::source_location one, std::source_location other) const {
    throw DeviceError(name() + ": lanes meet at " + to_text(one) + " and at " + to_text(other));
  }

  Ready& ready_;
  Meeting all_;
  std::vector<Meeting> warps_;
  std::vector<FiberLane> lanes_;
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
    if (spins_ % 64 != 0) return false;
    // The lanes are waiting for another grid, which may need this CPU, or for a timeout.
    using namespace std::chrono_literals;
    const Clock::duration waited = Clock::now() - since_;
    std::this_thread::sleep_for(std::clamp<Clock::duration>(waited / 8, 50us, 1ms));
    return waited > device().patience;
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
  Fibers fibers(pool, lane);
  std::vector<std::unique_ptr<FiberBlock>> blocks(resident);
  unsigned next = 0;
  const auto begin_block = [&](unsigned slot) {
    blocks[slot] = next == shape.blocks.x
                       ? nullptr
                       : std::make_unique<FiberBlock>(shape, uint3{order[next], 0, 0}, ready);
    if (blocks[slot]) ++next;
  };
  for (unsigned slot = 0; slot < resident; ++slot) begin_block(slot);
  Patience patience;
  while (!ready.empty()) {
    FiberLane* const drawn = ready.draw();
    FiberBlock* const block = drawn->block;
    if (block->go_on(drawn, fibers)) {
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
    if (pools_.empty()) return std::make_unique<FiberPool>(Fiber::kStackBytes, kWarp);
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
