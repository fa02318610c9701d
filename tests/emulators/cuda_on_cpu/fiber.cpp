// SPDX-License-Identifier: MIT
// A new stack is entered with setcontext(). Later switches use the compiler's builtin setjmp and
// longjmp. swapcontext() makes two system calls per switch, and both it and the C library's longjmp
// make ASan unpoison a whole stack, which takes longer than a lane's work between two barriers.

#include "cuda_on_cpu/fiber.hpp"

#include <sys/mman.h>
#include <ucontext.h>

#include <new>
#include <utility>

#if defined(__SANITIZE_ADDRESS__)
#include <sanitizer/asan_interface.h>
#include <sanitizer/common_interface_defs.h>
#elif defined(__SANITIZE_THREAD__)
#include <sanitizer/tsan_interface.h>
#endif

namespace cuda_on_cpu {
namespace {

thread_local Fiber* entering = nullptr;

/// Never returns, but must not be [[noreturn]], or ASan would first unpoison the whole stack.
/// __builtin_longjmp and its __builtin_setjmp must be in different functions.
[[gnu::noipa, gnu::no_sanitize_address, gnu::no_sanitize_thread]] void go_to(Fiber::Place& place) {
  __builtin_longjmp(place.data(), 1);
}

// Stacks are mapped in groups of this size.
constexpr std::size_t kGrowth = 256;
constexpr std::size_t kCacheLine = 64;

#if defined(__SANITIZE_ADDRESS__)
void clear_marks(const void* memory, std::size_t bytes) {
  __asan_unpoison_memory_region(memory, bytes);
}
void start_switch(void** fake_stack, const void* stack, std::size_t bytes) {
  __sanitizer_start_switch_fiber(fake_stack, stack, bytes);
}
void finish_switch(void* fake_stack, const void** from, std::size_t* bytes) {
  __sanitizer_finish_switch_fiber(fake_stack, from, bytes);
}
#else
void clear_marks(const void*, std::size_t) {}
void start_switch(void**, const void*, std::size_t) {}
void finish_switch(void*, const void**, std::size_t*) {}
#endif

#if defined(__SANITIZE_THREAD__)
void* new_history() { return __tsan_create_fiber(0); }
void* own_history() { return __tsan_get_current_fiber(); }
void forget(void* history) { __tsan_destroy_fiber(history); }
void go_on_in(void* history) { __tsan_switch_to_fiber(history, 0); }
#else
void* new_history() { return nullptr; }
void* own_history() { return nullptr; }
void forget(void*) {}
void go_on_in(void*) {}
#endif

}  // namespace

void Fiber::start(const std::function<void()>* body) {
  body_ = body;
  done_ = false;
}

// Never returns, so it is not instrumented: ASan's poisoning would stay on the caller's stack.
[[gnu::noinline, gnu::no_sanitize_address, gnu::no_sanitize_thread]] void Fiber::enter() {
  entering = this;
  ucontext_t first;
  getcontext(&first);
  first.uc_stack.ss_sp = stack_;
  first.uc_stack.ss_size = stack_bytes_;
  first.uc_link = nullptr;
  makecontext(&first, [] { entering->run(); }, 0);
  setcontext(&first);
}

void Fiber::run() {
  finish_switch(nullptr, &caller_stack_, &caller_bytes_);
  while (true) {  // one iteration per start()
    try {
      (*body_)();
    } catch (...) {
      thrown_ = std::current_exception();
    }
    done_ = true;
    suspend();
  }
}

void Fiber::resume() {
  start_switch(&caller_fake_stack_, stack_, stack_bytes_);
  caller_history_ = own_history();
  go_on_in(history_);
  if (__builtin_setjmp(caller_.data()) == 0) {
    if (std::exchange(entered_, true)) go_to(here_);
    enter();
  }
  finish_switch(caller_fake_stack_, nullptr, nullptr);
  if (thrown_) std::rethrow_exception(std::exchange(thrown_, nullptr));
}

void Fiber::suspend() {
  start_switch(&fake_stack_, caller_stack_, caller_bytes_);
  go_on_in(caller_history_);
  if (__builtin_setjmp(here_.data()) == 0) go_to(caller_);
  finish_switch(fake_stack_, &caller_stack_, &caller_bytes_);
}

Fiber& FiberPool::at(std::size_t i) {
  while (fibers_.size() <= i) {
    void* const memory = mmap(nullptr, kGrowth * stack_bytes_, PROT_READ | PROT_WRITE,
                              MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (memory == MAP_FAILED) throw std::bad_alloc();
    stacks_.push_back(static_cast<std::byte*>(memory));
    for (std::size_t k = 0; k < kGrowth; ++k) {
      // Stacks that all began at the same offset in a page would evict each other from the cache.
      const std::size_t offset = k * 7 % 64 * kCacheLine;
      fibers_.emplace_back(stacks_.back() + k * stack_bytes_, stack_bytes_ - offset);
    }
  }
  while (histories_.size() <= i / per_history_) histories_.push_back(new_history());
  fibers_[i].history_ = histories_[i / per_history_];
  return fibers_[i];
}

FiberPool::~FiberPool() {
  fibers_.clear();
  for (void* history : histories_) forget(history);
  for (std::byte* memory : stacks_) {
    clear_marks(memory, kGrowth * stack_bytes_);  // these addresses may be reused
    munmap(memory, kGrowth * stack_bytes_);
  }
}

}  // namespace cuda_on_cpu
