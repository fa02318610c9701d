// SPDX-License-Identifier: MIT
// Streams and events of the emulated CUDA runtime. Streams have no threads: they advance in turn
// while the host waits or polls, and PTX_SEED decides the order. A program with one host thread
// therefore runs in the same order every time.

#pragma once

#include <deque>
#include <functional>
#include <memory>

namespace ptx_on_cpu {

/// Runs its work in order. All methods are thread-safe.
class Stream {
 public:
  Stream();
  ~Stream();  ///< waits for the work
  Stream(const Stream&) = delete;
  Stream& operator=(const Stream&) = delete;

  /// `turn` is called once in each turn of this stream, until it returns true.
  void enqueue_turns(std::function<bool()> turn);
  /// Enqueues work that takes one turn.
  void enqueue(std::function<void()> work);
  bool idle();
  void wait();

 private:
  friend bool ask(const std::function<bool()>& holds);

  std::deque<std::function<bool()>> work_;  // the first item is running
};

/// Returns whether holds() is true, either now or after one more turn of some stream.
bool ask(const std::function<bool()>& holds);

/// The point in a stream at which an event was recorded. Only turns and ask() touch it.
struct Mark {
  bool reached = false;
};

struct Event {
  std::shared_ptr<Mark> newest;  ///< null: never recorded

  bool is_reached() const;
  void wait() const;
};

}  // namespace ptx_on_cpu
