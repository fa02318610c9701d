// SPDX-License-Identifier: MIT
// A warp: 32 threads of a block, each with its own program counter.

#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <stdexcept>
#include <string>
#include <vector>

#include "ptx_on_cpu/memory.hpp"
#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// The parameters of a launch, shared by all its blocks.
struct Launch {
  const Kernel& kernel;
  std::vector<std::byte> parameters;
  unsigned blocks;
  unsigned threads;
  std::size_t shared_bytes;
};

/// A kernel has broken a rule of CUDA.
struct Fault : std::runtime_error {
  using std::runtime_error::runtime_error;
};

/// An asynchronous copy that has not completed.
struct Copy {
  const Instruction* instruction;
  Word to;
  Word from;
  std::size_t size;
  std::size_t bytes;  ///< So many are read, and the rest are zeros.
};

class Warp {
 public:
  Warp(const Launch& grid, SharedMemory& shared, BlockHistory& history, unsigned block, int index);
  ~Warp();
  Warp(const Warp&) = delete;
  Warp& operator=(const Warp&) = delete;

  Register& operator[](int index) { return registers_[static_cast<std::size_t>(index)]; }

  /// Runs up to `steps` instructions, stopping at a block barrier, a sleep or the end. Returns how
  /// many it ran.
  int run(int steps);
  /// The number of instructions so far, excluding polling loops that sleep.
  std::uint64_t count() const { return count_; }
  bool ended() const { return lanes_that(State::kEnded) == ~Lanes{0}; }
  /// The block barrier at which all remaining lanes wait, or null if they do not.
  const Instruction* barrier() const;
  void leave_barrier() { go_on(lanes_that(State::kAtBlockBarrier)); }

  /// Checks a lane's access at `address` plus the instruction's offset, and returns the pointer.
  /// @throws Fault if the access is invalid
  template <class T>
  T* check(const Instruction& in, int lane, Word address, int count, Access access) {
    const std::size_t bytes = sizeof(T) * static_cast<std::size_t>(count);
    address = aligned(in, address, bytes);
    check(in, in.space, thread(lane), address, bytes, access);
    return reinterpret_cast<T*>(address);
  }
  /// Carries out a copy of this lane. @throws Fault
  void land(const Copy& copy, int lane);
  /// @throws Fault
  [[noreturn]] void fail(const Instruction& in, const std::string& what) const;

  /// release() comes before, and acquire() after, an access that may order other accesses.
  void release(const Instruction& in, int lane, const void* flag) {
    if (in.order == Order::kRelease || in.order == Order::kBoth) {
      history_.release(flag, thread(lane));
    }
  }
  void acquire(const Instruction& in, int lane, const void* flag) {
    if (in.order == Order::kAcquire || in.order == Order::kBoth) {
      history_.acquire(flag, thread(lane));
    }
  }

  /// A lane's pending copies, in batches. The last batch is still open.
  std::deque<std::vector<Copy>>& copies(int lane) {
    return copies_[static_cast<std::size_t>(lane)];
  }

 private:
  enum class State : std::uint8_t { kRuns, kAtWarpBarrier, kInShuffle, kAtBlockBarrier, kEnded };

  int thread(int lane) const { return index_ * kLanes + lane; }
  Lanes lanes_that(State state) const;
  void go_on(Lanes lanes);
  void stop(Lanes lanes, State state, int at);
  bool meet();
  int run_together(Lanes lanes, int at, int limit, int steps);
  /// Adds the instruction's offset, and checks the alignment. @param bytes  a power of two
  Word aligned(const Instruction& in, Word address, std::size_t bytes) const {
    address += static_cast<Word>(static_cast<std::int64_t>(in.offset));
    if ((address & (bytes - 1)) != 0) fail(in, "is not aligned");
    return address;
  }
  void check(const Instruction& in, Space space, int thread, Word address, std::size_t bytes,
             Access access) const;

  const Launch& grid_;
  SharedMemory& shared_;
  BlockHistory& history_;
  const unsigned block_;
  const int index_;
  Lanes all_;
  bool sleeps_ = false;
  std::uint64_t count_ = 0;
  std::vector<Register> registers_;
  std::array<int, kLanes> at_{};  // the next instruction
  std::array<State, kLanes> state_{};
  std::array<std::deque<std::vector<Copy>>, kLanes> copies_;
};

}  // namespace ptx_on_cpu
