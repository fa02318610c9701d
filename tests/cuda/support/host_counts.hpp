// SPDX-License-Identifier: MIT
// Counts what a call asks of the host: messages, store accesses and threads.

#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>

#include "csrc/scheduler/scheduler.hpp"
#include "support/passing_transport.hpp"

namespace byzccl::test {

/// A control transport that counts messages, and the store accesses of one thread.
class Counting final : public PassingTransport {
 public:
  using PassingTransport::PassingTransport;
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    ++messages;
    return PassingTransport::send(peer, data, bytes, channel);
  }
  Store& store() override {
    if (std::this_thread::get_id() == caller) ++store_accesses;
    return PassingTransport::store();
  }
  std::atomic<int> messages = 0;
  int store_accesses = 0;
  std::atomic<std::thread::id> caller = std::this_thread::get_id();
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
