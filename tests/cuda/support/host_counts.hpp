// SPDX-License-Identifier: MIT
// Counts what a call asks of the host: messages, store accesses and threads.

#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <thread>

#include "csrc/scheduler/scheduler.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::test {

/// Counts the messages of a control transport, and the store accesses of the creating thread.
struct ControlCounts {
  Script script() {
    const auto access = [this, caller = std::this_thread::get_id()] {
      if (std::this_thread::get_id() == caller) ++store_accesses;
    };
    const auto get = [access](Store& store, const std::string& key) {
      access();
      return store.get(key);
    };
    return {.before_send = [this](Message&) { ++messages; },
            .before_store_write = access,
            .store_get = get};
  }

  std::atomic<int> messages = 0;
  int store_accesses = 0;
};

/// Counts the threads that the library starts from this thread.
class ThreadCount final : public Scheduler {
 public:
  ThreadCount() { use(this); }
  ~ThreadCount() override { use(nullptr); }
  Deadline now() noexcept override { return system_.now(); }
  void wait(Condition& condition, std::unique_lock<std::mutex>& lock, Deadline deadline) override {
    system_.wait(condition, lock, deadline);
  }
  void notify_all(Condition& condition) noexcept override { system_.notify_all(condition); }
  std::uint64_t draw_secret() override { return system_.draw_secret(); }
  std::unique_ptr<Started> start(std::function<void()> run) override {
    ++started;
    return system_.start(std::move(run));
  }
  int started = 0;

 private:
  Scheduler& system_ = current();
};

}  // namespace byzccl::test
