// SPDX-License-Identifier: MIT
// Transports that inject faults: one delays every message, and one reports each message before it
// is sent.

#include <condition_variable>
#include <deque>
#include <mutex>
#include <thread>
#include <utility>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {
namespace {

/// A message in the queue, later the inner transport's Work for it.
struct DelayedMessage {
  int peer;
  const void* data;
  std::size_t bytes;
  Channel channel;
  Deadline due;
  std::unique_ptr<Work> work;  ///< set once the message is sent
};

struct Queue {
  std::mutex mutex;
  std::condition_variable changed;
  std::deque<std::shared_ptr<DelayedMessage>> held;
  bool closed = false;
};

class DelayedWork : public Work {
 public:
  DelayedWork(std::shared_ptr<Queue> queue, std::shared_ptr<DelayedMessage> message)
      : queue_(std::move(queue)), message_(std::move(message)) {}

  void wait(Deadline deadline) override {
    {
      std::unique_lock lock(queue_->mutex);
      const bool left = queue_->changed.wait_until(
          lock, deadline, [&] { return message_->work != nullptr || queue_->closed; });
      if (message_->work == nullptr) {
        throw PeerError(message_->peer, !left, left ? "the transport was aborted" : "timed out");
      }
    }
    message_->work->wait(deadline);
  }

  bool is_lost() override {
    Work* const work = left();
    return work != nullptr && work->is_lost();
  }
  bool is_done() override {
    Work* const work = left();
    return work != nullptr && work->is_done();
  }

 private:
  /// Returns null while the message is still delayed.
  Work* left() const {
    const std::lock_guard lock(queue_->mutex);
    return message_->work.get();
  }

  std::shared_ptr<Queue> queue_;
  std::shared_ptr<DelayedMessage> message_;
};

class DelayedTransport : public Transport {
 public:
  DelayedTransport(std::shared_ptr<Transport> inner, std::chrono::milliseconds delay)
      : inner_(std::move(inner)), delay_(delay), courier_([this] { deliver(); }) {}

  ~DelayedTransport() override {
    close();
    courier_.join();
  }

  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  bool reaches(int peer) const override { return inner_->reaches(peer); }
  Store& store() override { return inner_->store(); }

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    auto message = std::make_shared<DelayedMessage>(
        DelayedMessage{peer, data, bytes, channel, Clock::now() + delay_, nullptr});
    {
      const std::lock_guard lock(queue_->mutex);
      queue_->held.push_back(message);
    }
    queue_->changed.notify_all();
    return std::make_unique<DelayedWork>(queue_, std::move(message));
  }

  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    const std::lock_guard lock(queue_->mutex);  // the delivery thread may be sending
    return inner_->recv(peer, data, bytes, channel);
  }

  void abort() noexcept override {
    close();
    inner_->abort();
  }
  void stay_for_others(const std::vector<int>& suspects) noexcept override {
    inner_->stay_for_others(suspects);
  }

 private:
  void close() noexcept {
    const std::lock_guard lock(queue_->mutex);
    queue_->closed = true;
    queue_->held.clear();
    queue_->changed.notify_all();
  }

  void deliver() {
    std::unique_lock lock(queue_->mutex);
    while (!queue_->closed) {
      if (queue_->held.empty()) {
        queue_->changed.wait(lock);
        continue;
      }
      const auto message = queue_->held.front();
      if (Clock::now() < message->due) {
        queue_->changed.wait_until(lock, message->due);
        continue;
      }
      queue_->held.pop_front();
      message->work = inner_->send(message->peer, message->data, message->bytes, message->channel);
      queue_->changed.notify_all();
    }
  }

  std::shared_ptr<Transport> inner_;
  std::chrono::milliseconds delay_;
  std::shared_ptr<Queue> queue_ = std::make_shared<Queue>();
  std::thread courier_;
};

}  // namespace

std::shared_ptr<Transport> delayed_transport(std::shared_ptr<Transport> inner,
                                             std::chrono::milliseconds delay) {
  return std::make_shared<DelayedTransport>(std::move(inner), delay);
}

namespace {

class ReportingTransport final : public Transport {
 public:
  ReportingTransport(std::shared_ptr<Transport> inner,
                     std::function<void(std::int64_t sent)> before_message)
      : inner_(std::move(inner)), before_message_(std::move(before_message)) {}

  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  bool reaches(int peer) const override { return inner_->reaches(peer); }
  Store& store() override { return inner_->store(); }
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    before_message_(sent_++);
    return inner_->send(peer, data, bytes, channel);
  }
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    return inner_->recv(peer, data, bytes, channel);
  }
  void abort() noexcept override { inner_->abort(); }
  void stay_for_others(const std::vector<int>& suspects) noexcept override {
    inner_->stay_for_others(suspects);
  }

 private:
  const std::shared_ptr<Transport> inner_;
  const std::function<void(std::int64_t)> before_message_;
  std::int64_t sent_ = 0;
};

}  // namespace

std::shared_ptr<Transport> reporting_transport(
    std::shared_ptr<Transport> inner, std::function<void(std::int64_t sent)> before_message) {
  return std::make_shared<ReportingTransport>(std::move(inner), std::move(before_message));
}

}  // namespace byzccl::torch
