// SPDX-License-Identifier: MIT
// Runs ranks on virtual time: timeouts of minutes pass instantly, and a seed reproduces a run.

#pragma once

#include <cstdint>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <random>
#include <vector>

#include "csrc/scheduler/scheduler.hpp"

namespace cuda_on_cpu {
class Fiber;
}

namespace byzccl::test {

/// The thread that constructs a Simulation is part of it, and so is every Thread that a member
/// starts. One thread runs at a time, until it waits, and the seed decides which runs next. Time
/// stands still while any thread can run, and then jumps to the next deadline.
///
/// All threads are fibers of the constructing thread. They must therefore wait for each other only
/// through Condition, Thread and pause_for(), and hold no mutex while waiting. All but the first
/// must end before the simulation is destroyed.
class Simulation final : public Scheduler {
 public:
  explicit Simulation(std::uint64_t seed);
  ~Simulation() override;
  Simulation(const Simulation&) = delete;
  Simulation& operator=(const Simulation&) = delete;

  Deadline now() noexcept override { return now_; }
  void wait(Condition& condition, std::unique_lock<std::mutex>& lock, Deadline deadline) override;
  void notify_all(Condition& condition) noexcept override;
  std::uint64_t draw_secret() override { return secrets_are_zero ? 0 : random_(); }
  std::unique_ptr<Started> start(std::function<void()> run) override;

  bool secrets_are_zero = false;  ///< lets a malicious rank know its secrets in advance

  // Threads can be grouped into a simulated process, which can be suspended at any point.

  /// Moves the calling thread, and all that it starts from now on, into `process`. The default is
  /// 0.
  void enter(int process) { running_->process = process; }
  /// Suspends `process` after its threads have had `turns` more turns.
  void stop_after(int process, int turns);
  /// Waits until `process` is suspended. @return false if resume() came first
  bool await_stop(int process);
  /// Resumes `process`, or cancels its pending suspension.
  void resume(int process);

 private:
  /// The C++ runtime's record of the exceptions that a thread has caught.
  struct Exceptions {
    void* caught = nullptr;
    unsigned uncaught = 0;
  };
  struct Member {
    cuda_on_cpu::Fiber* fiber = nullptr;  ///< null: the thread that created the simulation
    std::function<void()> run;
    Exceptions exceptions;
    int process = 0;
    const void* awaits = nullptr;  ///< a Condition, a Member or a Process; null: it can run
    Deadline deadline = Condition::kNever;
    bool ended = false;
  };
  struct Process {
    int turns = 0;  ///< the turns left until it is suspended
    bool stopped = false;
  };
  class StartedMember;

  static Exceptions& exceptions();
  void join(const Member& member);
  void wait_for(const void* what, Deadline deadline);
  void wake(const void* what);
  void run(Member& member);
  Member& choose_next();
  bool can_run(const Member& member) const;
  bool stops(int process);

  std::mt19937_64 random_;
  Deadline now_ = Deadline{} + std::chrono::hours(1);
  std::list<Member> members_;
  Member* running_;
  std::map<int, Process> processes_;  // those that are or will be suspended
  std::vector<cuda_on_cpu::Fiber*> idle_;
  std::size_t fibers_ = 0;  // the number of fibers taken from the pool
};

}  // namespace byzccl::test
