// SPDX-License-Identifier: MIT
// Fibers: functions that can suspend themselves, each on its own stack. ASan and TSan are notified
// of every switch.

#pragma once

#include <array>
#include <cstddef>
#include <deque>
#include <exception>
#include <functional>
#include <vector>

namespace cuda_on_cpu {

class Fiber {
 public:
  static constexpr std::size_t kStackBytes = 128 << 10;  ///< enough for a kernel
  /// The point where a stack resumes: the registers that __builtin_setjmp() saves.
  using Place = std::array<void*, 5>;

  Fiber(std::byte* stack, std::size_t stack_bytes) : stack_(stack), stack_bytes_(stack_bytes) {}
  Fiber(const Fiber&) = delete;
  Fiber& operator=(const Fiber&) = delete;

  /// Makes the next resume() call body(), which must live until done(). The fiber must be new or
  /// done.
  void start(const std::function<void()>* body);
  /// Runs until suspend() or the end. @throws what body() threw
  void resume();
  /// Called on the fiber: lets resume() return.
  void suspend();
  bool done() const { return done_; }

 private:
  friend class FiberPool;

  void enter();
  void run();

  std::byte* const stack_;
  const std::size_t stack_bytes_;
  const std::function<void()>* body_ = nullptr;
  bool entered_ = false;
  bool done_ = true;
  std::exception_ptr thrown_;
  Place here_ = {};
  Place caller_ = {};
  void* fake_stack_ = nullptr;  // ASan state of the fiber and its caller
  void* caller_fake_stack_ = nullptr;
  const void* caller_stack_ = nullptr;
  std::size_t caller_bytes_ = 0;
  void* history_ = nullptr;  // TSan state of the fiber and its caller
  void* caller_history_ = nullptr;
};

/// Fibers and their stacks, for one thread at a time. Only the stack pages that are touched use
/// memory.
class FiberPool {
 public:
  /// @param per_history  so many fibers are one thread to TSan, whose time for a switch grows with
  ///                     its threads. Fibers take turns, so that hides no race, but a report
  ///                     mixes their call stacks.
  explicit FiberPool(std::size_t stack_bytes, std::size_t per_history = 1)
      : stack_bytes_(stack_bytes), per_history_(per_history) {}
  ~FiberPool();
  FiberPool(const FiberPool&) = delete;
  FiberPool& operator=(const FiberPool&) = delete;

  /// Returns fiber `i`, growing the pool if necessary.
  Fiber& at(std::size_t i);

 private:
  const std::size_t stack_bytes_;
  const std::size_t per_history_;
  std::deque<Fiber> fibers_;
  std::vector<void*> histories_;
  std::vector<std::byte*> stacks_;  // memory for kGrowth stacks each
};

}  // namespace cuda_on_cpu
