// SPDX-License-Identifier: MIT
// Measures buckets on a background thread, to overlap with the messages of the next bucket.

#pragma once

#include <deque>
#include <exception>
#include <functional>
#include <mutex>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {

/// Runs measurements one at a time, in the order of start(). A single thread drains the queue and
/// then exits, so that slow measurements do not pile up threads.
class Measuring {
 public:
  /// @param beside  if false, start() measures inline, which suits a device that only enqueues work
  explicit Measuring(bool beside) : beside_(beside) {}
  /// Drops measurements that have not started, and waits for the running one.
  ~Measuring();
  Measuring(const Measuring&) = delete;
  Measuring& operator=(const Measuring&) = delete;

  void start(std::function<void()> measure);
  /// Waits for all measurements. @throws what one of them threw; no later one was started
  void wait();

 private:
  void run();
  std::function<void()> next();

  const bool beside_;
  std::mutex mutex_;
  std::deque<std::function<void()>> waiting_;
  bool running_ = false;      // a thread is draining the queue; stays true if it failed
  std::exception_ptr error_;  // what the thread threw; owned by the thread until it is joined
  Thread thread_;             // the most recently started thread
};

}  // namespace byzccl::collective
