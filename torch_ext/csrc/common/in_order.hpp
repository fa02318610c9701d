// SPDX-License-Identifier: MIT
// A queue with a worker thread. It does not depend on torch, so the C++ tests run it under TSan.

#pragma once

#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>
#include <utility>

namespace byzccl::torch {

/// Passes each pushed item to `take`, in order, on its own thread.
template <class Item>
class InOrder {
 public:
  /// Neither function may throw.
  /// @param enter  runs first on the thread; its result is destroyed there after the last item
  explicit InOrder(std::function<void(Item)> take,
                   std::function<std::shared_ptr<void>()> enter = nullptr)
      : take_(std::move(take)), thread_([this, enter = std::move(enter)] {
          const std::shared_ptr<void> scope = enter ? enter() : nullptr;
          while (take_next()) {
          }
        }) {}
  /// Processes all remaining items and joins the thread.
  ~InOrder() {
    {
      const std::lock_guard lock(mutex_);
      stopping_ = true;
      changed_.notify_all();
    }
    thread_.join();
  }
  InOrder(const InOrder&) = delete;
  InOrder& operator=(const InOrder&) = delete;

  /// Does not block. Any thread may call it.
  void push(Item item) {
    const std::lock_guard lock(mutex_);
    items_.push_back(std::move(item));
    changed_.notify_all();
  }

  /// Processes the next item once there is one. Returns false if none will come. Only the queue's
  /// thread may call it, as `take` must before it waits for a later item.
  bool take_next() {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return stopping_ || !items_.empty(); });
    if (items_.empty()) return false;
    Item item = std::move(items_.front());
    items_.pop_front();
    lock.unlock();
    take_(std::move(item));
    return true;
  }

 private:
  const std::function<void(Item)> take_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<Item> items_;
  bool stopping_ = false;
  std::thread thread_;  // last, so that it starts after the other members are constructed
};

}  // namespace byzccl::torch
