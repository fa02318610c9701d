// SPDX-License-Identifier: MIT
// Ranks on virtual time: timeouts of minutes pass at once, and a seed repeats a run.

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

/// From its construction on, the calling thread is in the simulation, and so is every Thread that
/// one of them starts. One of them runs at a time, until it waits; the seed decides who is next.
/// Time stands still while one can run, and then jumps to the next deadline.
///
/// They must wait for each other by Condition, Thread and pause_for() alone, and hold no mutex
/// meanwhile: all are fibers of the calling thread. All but the first have ended before the
/// simulation is destroyed.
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

  bool secrets_are_zero = false;  ///< for a liar that must know its own beforehand

  // Threads may be one process, which can be stopped from outside wherever they are.

  /// The calling thread, and all that it starts from now on, are of `process`; at first of 0.
  void enter(int process) { running_->process = process; }
  /// Stops `process` when its threads have had `turns` more turns.
  void stop_after(int process, int turns);
  /// Waits until that has come. @return false: resume() came before
  bool await_stop(int process);
  /// It goes on, or is not stopped at all.
  void resume(int process);

 private:
  /// The C++ runtime's record of the exceptions that a thread has caught.
  struct Exceptions {
    void* caught = nullptr;
    unsigned uncaught = 0;
  };
  struct Member {
    cuda_on_cpu::Fiber* fiber = nullptr;  ///< null: the thread that made the simulation
    std::function<void()> run;
    Exceptions exceptions;
    int process = 0;
    const void* awaits = nullptr;  ///< a Condition, a Member or a Process; null: it can run
    Deadline deadline = Condition::kNever;
    bool ended = false;
  };
  struct Process {
    int turns = 0;  ///< until it stops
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
  std::map<int, Process> processes_;  // those that stop, or are to
  std::vector<cuda_on_cpu::Fiber*> idle_;
  std::size_t fibers_ = 0;  // so far
};

}  // namespace byzccl::test
