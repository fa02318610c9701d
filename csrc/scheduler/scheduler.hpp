// SPDX-License-Identifier: MIT
// The clock, waits, threads and random numbers of all code that communicates with other ranks. That
// code uses no other source for them, so a test can run it reproducibly on virtual time
// (tests/cpp/support/simulation.hpp).

#pragma once

#include <byzccl/clock.hpp>
#include <byzccl/pause.hpp>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <utility>

namespace byzccl {

class Condition;

/// Runs threads and advances time. It is either the operating system or a simulation.
class Scheduler {
 public:
  virtual ~Scheduler() = default;
  virtual Deadline now() noexcept = 0;
  /// Releases `lock` until `condition` is notified or `deadline` has passed. May return early.
  virtual void wait(Condition& condition, std::unique_lock<std::mutex>& lock,
                    Deadline deadline) = 0;
  virtual void notify_all(Condition& condition) noexcept = 0;
  /// A number that no other rank can guess.
  virtual std::uint64_t draw_secret() = 0;

  /// A running thread. It must be joined or detached before this object is destroyed.
  class Started {
   public:
    virtual ~Started() = default;
    virtual void join() = 0;
    virtual void detach() = 0;
  };
  virtual std::unique_ptr<Started> start(std::function<void()> run) = 0;

  /// The calling thread's scheduler: the operating system, unless use() has set another.
  static Scheduler& current() noexcept;
  /// Sets the calling thread's scheduler; null selects the operating system.
  static void use(Scheduler* scheduler) noexcept;
};

/// A std::condition_variable that waits through the current Scheduler.
class Condition {
 public:
  static constexpr Deadline kNever = Deadline::max();

  void notify_all() noexcept { Scheduler::current().notify_all(*this); }

  template <class Done>
  void wait(std::unique_lock<std::mutex>& lock, const Done& done) {
    while (!done()) Scheduler::current().wait(*this, lock, kNever);
  }
  /// Waits until done() or `deadline`, and returns done().
  template <class Done>
  bool wait_until(std::unique_lock<std::mutex>& lock, Deadline deadline, const Done& done) {
    while (!done()) {
      if (Clock::now() >= deadline) return false;
      Scheduler::current().wait(*this, lock, deadline);
    }
    return true;
  }
  template <class Done>
  bool wait_for(std::unique_lock<std::mutex>& lock, Clock::duration time, const Done& done) {
    return wait_until(lock, Clock::now() + time, done);
  }

  std::condition_variable system;  ///< used only by the operating system's scheduler
};

/// A std::thread that runs on the Scheduler of the thread that starts it.
class Thread {
 public:
  Thread() = default;
  explicit Thread(std::function<void()> run)
      : started_(Scheduler::current().start(std::move(run))) {}

  bool joinable() const noexcept { return started_ != nullptr; }
  void join() {
    started_->join();
    started_.reset();
  }
  void detach() {
    started_->detach();
    started_.reset();
  }

 private:
  std::unique_ptr<Scheduler::Started> started_;
};

}  // namespace byzccl
