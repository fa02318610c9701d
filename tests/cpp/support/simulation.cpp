// SPDX-License-Identifier: MIT
#include "support/simulation.hpp"

#include <cxxabi.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <utility>

#include "cuda_on_cpu/fiber.hpp"

namespace byzccl::test {
namespace {

using cuda_on_cpu::Fiber;
using cuda_on_cpu::FiberPool;

/// The fibers' stacks are reused by successive simulations.
FiberPool& fibers() {
  static thread_local FiberPool pool(std::size_t{1} << 20);
  return pool;
}

}  // namespace

class Simulation::StartedMember final : public Started {
 public:
  StartedMember(Simulation& simulation, std::list<Member>::iterator member)
      : simulation_(simulation), member_(member) {}
  void join() override {
    simulation_.join(*member_);
    simulation_.members_.erase(member_);
  }
  void detach() override {}

 private:
  Simulation& simulation_;
  const std::list<Member>::iterator member_;
};

Simulation::Simulation(std::uint64_t seed) : random_(seed), running_(&members_.emplace_back()) {
  Scheduler::use(this);
}

Simulation::~Simulation() { Scheduler::use(nullptr); }

void Simulation::wait(Condition& condition, std::unique_lock<std::mutex>& lock, Deadline deadline) {
  lock.unlock();
  wait_for(&condition, deadline);
  lock.lock();
}

void Simulation::notify_all(Condition& condition) noexcept { wake(&condition); }

std::unique_ptr<Scheduler::Started> Simulation::start(std::function<void()> run) {
  if (idle_.empty()) idle_.push_back(&fibers().at(fibers_++));
  Member& member = members_.emplace_back();
  member.fiber = idle_.back();
  idle_.pop_back();
  member.run = [run = std::move(run)]() mutable {
    std::exchange(run, nullptr)();  // destroys the captures while this fiber still runs
  };
  member.process = running_->process;
  member.fiber->start(&member.run);
  return std::make_unique<StartedMember>(*this, std::prev(members_.end()));
}

void Simulation::join(const Member& member) {
  while (!member.ended) wait_for(&member, Condition::kNever);
}

void Simulation::stop_after(int process, int turns) { processes_[process] = {turns}; }

bool Simulation::await_stop(int process) {
  const auto found = processes_.find(process);
  if (found != processes_.end() && !found->second.stopped) {
    wait_for(&found->second, Condition::kNever);
  }
  return processes_.contains(process);
}

void Simulation::resume(int process) {
  const auto found = processes_.find(process);
  if (found == processes_.end()) return;
  wake(&found->second);
  processes_.erase(found);
}

/// A fiber yields to the thread that created the simulation, which then runs the next fiber.
void Simulation::wait_for(const void* what, Deadline deadline) {
  Member& self = *running_;
  self.awaits = what;
  self.deadline = deadline;
  if (self.fiber != nullptr) return self.fiber->suspend();
  while (true) {
    running_ = &choose_next();
    running_->awaits = nullptr;
    if (running_ == &self) return;
    run(*running_);
  }
}

void Simulation::run(Member& member) {
  const Exceptions own = std::exchange(exceptions(), member.exceptions);
  member.fiber->resume();
  member.exceptions = std::exchange(exceptions(), own);
  if (!member.fiber->done()) return;
  member.ended = true;
  idle_.push_back(member.fiber);
  wake(&member);
}

/// A thread that waits inside a catch block must keep the exception that it is handling.
Simulation::Exceptions& Simulation::exceptions() {
  return *reinterpret_cast<Exceptions*>(abi::__cxa_get_globals());
}

void Simulation::wake(const void* what) {
  for (Member& member : members_) {
    if (member.awaits == what) member.awaits = nullptr;
  }
}

bool Simulation::can_run(const Member& member) const {
  if (member.ended) return false;
  const auto process = processes_.find(member.process);
  return process == processes_.end() || !process->second.stopped;
}

/// Counts one turn of `process`, and returns whether it stops instead of taking that turn.
bool Simulation::stops(int process) {
  const auto found = processes_.find(process);
  if (found == processes_.end() || found->second.turns-- > 0) return false;
  found->second.stopped = true;
  wake(&found->second);
  return true;
}

Simulation::Member& Simulation::choose_next() {
  std::vector<Member*> ready;
  while (true) {
    Deadline next = Condition::kNever;
    for (Member& member : members_) {
      if (!can_run(member)) continue;
      if (member.awaits == nullptr || member.deadline <= now_) {
        ready.push_back(&member);
      } else {
        next = std::min(next, member.deadline);
      }
    }
    if (ready.empty()) {
      if (next == Condition::kNever) {
        std::fputs("every thread of the simulation waits for another\n", stderr);
        std::abort();
      }
      now_ = next;
      continue;
    }
    Member& chosen = *ready[random_() % ready.size()];
    if (!stops(chosen.process)) return chosen;
    ready.clear();
  }
}

}  // namespace byzccl::test
