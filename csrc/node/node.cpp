// SPDX-License-Identifier: MIT
// A Node runs one sending and one receiving thread per peer, which share a NodeState.

#include <algorithm>
#include <atomic>
#include <byzccl/node.hpp>
#include <chrono>
#include <cstring>
#include <exception>
#include <limits>
#include <mutex>
#include <optional>
#include <utility>

#include "csrc/device/cpu/memory_pool.hpp"
#include "csrc/node/state.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl {

using node::Fate;
using node::NodeFrame;
using node::Shape;

namespace {

Shape checked(const Transport& transport, std::int64_t count, DType dtype,
              const NodeOptions& options) {
  constexpr std::int64_t kMost = std::numeric_limits<std::int64_t>::max() / 8;
  BYZCCL_CHECK(count >= 0 && count <= kMost, "count must be 0 to ", kMost, ", got ", count);
  BYZCCL_CHECK(options.kinds >= 1 && options.kinds <= 64, "kinds must be 1 to 64, got ",
               options.kinds);
  BYZCCL_CHECK(options.kept >= 1 && options.kept <= 1024, "kept must be 1 to 1024, got ",
               options.kept);
  BYZCCL_CHECK(options.unsent >= 1 && options.unsent <= 1024, "unsent must be 1 to 1024, got ",
               options.unsent);
  BYZCCL_CHECK(transport.size() >= 1, "a transport of no rank");
  JobRanks(options.job_ranks).check_size(transport.size());
  return {count, dtype, options.kinds, options.kept, options.unsent};
}

std::shared_ptr<Transport> of_host(std::shared_ptr<Transport> transport) {
  BYZCCL_CHECK(transport != nullptr, "a node needs a transport");
  BYZCCL_CHECK(&transport->control() == transport.get(),
               "a node's vectors lie in the host's memory, and the transport moves a device's");
  return transport;
}

}  // namespace

namespace node {

/// Sends and receives frames and vectors over a transport, from any number of threads.
///
/// Waits have no timeout, because over Gloo a timeout closes the connections to all ranks. They end
/// on abort() or when the peer is lost.
class Lines {
 public:
  Lines(std::shared_ptr<Transport> transport, std::size_t vector_bytes)
      : transport_(std::move(transport)), vector_bytes_(vector_bytes) {}

  Transport& transport() { return *transport_; }
  /// Allocates an uninitialized buffer for one vector. @throws std::bad_alloc
  std::shared_ptr<void> room() { return pool_->allocate(vector_bytes_); }
  std::int64_t bytes_sent() const { return sent_; }
  std::int64_t bytes_received() const { return received_; }

  // At most one thread per peer and direction may call these. @throws PeerError

  void send(int peer, const node::NodeMessage& outgoing) {
    // The header's Work must not be dropped before it completes, so it is awaited even if sending
    // the vector fails.
    const auto header = post_send(peer, &outgoing.frame, sizeof(NodeFrame), Channel::kHeaders);
    std::exception_ptr failure;
    try {
      const auto* const vector = static_cast<const std::byte*>(outgoing.vector.get());
      const std::size_t bytes = vector == nullptr ? 0 : vector_bytes_;
      for (std::size_t at = 0; at < bytes; at += kMessage) {
        const std::size_t part = std::min(kMessage, bytes - at);
        post_send(peer, vector + at, part, Channel::kPayload)->wait(never());
        sent_ += static_cast<std::int64_t>(part);
      }
    } catch (...) {
      failure = std::current_exception();
    }
    header->wait(never());
    sent_ += static_cast<std::int64_t>(sizeof(NodeFrame));
    if (failure) std::rethrow_exception(failure);
  }

  void receive(int peer, NodeFrame& frame) {
    receive_bytes(peer, &frame, sizeof(NodeFrame), Channel::kHeaders);
  }

  void receive(int peer, void* vector) {
    auto* const to = static_cast<std::byte*>(vector);
    for (std::size_t at = 0; at < vector_bytes_; at += kMessage) {
      receive_bytes(peer, to + at, std::min(kMessage, vector_bytes_ - at), Channel::kPayload);
    }
  }

 private:
  /// The maximum size of one message of a vector. Transports may have a limit; Gloo's is 1 GiB.
  static constexpr std::size_t kMessage = std::size_t{256} << 20;

  static Deadline never() { return Clock::now() + std::chrono::hours(24 * 365); }

  std::unique_ptr<Work> post_send(int peer, const void* data, std::size_t bytes, Channel channel) {
    const std::lock_guard lock(posting_);
    return transport_->send(peer, data, bytes, channel);
  }

  void receive_bytes(int peer, void* data, std::size_t bytes, Channel channel) {
    std::unique_lock lock(posting_);
    const std::unique_ptr<Work> work = transport_->recv(peer, data, bytes, channel);
    lock.unlock();
    work->wait(never());
    received_ += static_cast<std::int64_t>(bytes);
  }

  const std::shared_ptr<Transport> transport_;
  const std::shared_ptr<cpu::MemoryPool> pool_ = cpu::MemoryPool::make();
  const std::size_t vector_bytes_;
  std::mutex posting_;  // a transport takes one call at a time
  std::atomic<std::int64_t> sent_{0};
  std::atomic<std::int64_t> received_{0};
};

}  // namespace node

class Node::Impl {
 public:
  Impl(std::shared_ptr<Transport> transport, std::int64_t count, DType dtype,
       const NodeOptions& options)
      : state_(transport->rank(), transport->size(), checked(*transport, count, dtype, options)),
        job_ranks_(options.job_ranks),
        vector_bytes_(static_cast<std::size_t>(count) * size_of(dtype)),
        lines_(std::move(transport), vector_bytes_),
        outgoing_(std::make_unique<Condition[]>(static_cast<std::size_t>(state_.size()))) {
    try {
      for (int peer = 0; peer < state_.size(); ++peer) {
        if (peer == state_.rank()) continue;
        threads_.emplace_back([this, peer] { send_all(peer); });
        threads_.emplace_back([this, peer] { receive_all(peer); });
      }
    } catch (...) {
      close();
      throw;
    }
  }
  ~Impl() { close(); }
  Impl(const Impl&) = delete;
  Impl& operator=(const Impl&) = delete;

  const node::NodeState& state() const { return state_; }
  const node::Lines& lines() const { return lines_; }

  void publish(int kind, std::int64_t step, const void* x, const std::vector<int>& to) {
    {
      const std::lock_guard lock(mutex_);
      check_open();
      state_.check(kind, step, to);
      BYZCCL_CHECK(x != nullptr || vector_bytes_ == 0, "x is null");
    }
    const std::shared_ptr<void> copy = lines_.room();
    if (vector_bytes_ > 0) std::memcpy(copy.get(), x, vector_bytes_);
    publish(kind, step, copy, to);
  }

  void publish(int kind, std::int64_t step, const std::shared_ptr<const void>& x,
               const std::vector<int>& to) {
    const std::lock_guard lock(mutex_);
    check_open();
    BYZCCL_CHECK(x != nullptr || vector_bytes_ == 0, "x is null");
    state_.publish(kind, step, x, to);
    for (const int peer : to) outgoing_[peer].notify_all();
  }

  Collected collect(const Quorum& quorum, Deadline deadline) {
    std::unique_lock lock(mutex_);
    await(lock, quorum, deadline);
    std::optional<Collected> collected = state_.inbox().take(quorum);
    if (!collected) {
      throw state_.inbox().failure(quorum, state_.inbox().can_come(quorum), job_ranks_);
    }
    notify_senders();
    return *std::move(collected);
  }

  bool wait(const Quorum& quorum, Deadline deadline) {
    std::unique_lock lock(mutex_);
    return await(lock, quorum, deadline);
  }

  bool flush(Deadline deadline) {
    std::unique_lock lock(mutex_);
    check_open();
    state_.flush();
    notify_senders();
    return wait_until(lock, deadline, [this] { return state_.is_flushed(); });
  }

  std::vector<PeerAccount> accounts() const {
    const std::lock_guard lock(mutex_);
    return state_.inbox().accounts();
  }

  void close() noexcept {
    {
      const std::lock_guard lock(mutex_);
      closed_ = true;
      incoming_.notify_all();
      notify_senders();
    }
    lines_.transport().abort();
    const std::lock_guard lock(joining_);
    for (Thread& thread : threads_) {
      if (thread.joinable()) thread.join();
    }
  }

 private:
  void check_open() const {
    if (closed_) throw Error("the node is closed");
  }

  void notify_senders() {
    for (int peer = 0; peer < state_.size(); ++peer) outgoing_[peer].notify_all();
  }

  /// Waits until done() or `deadline`, and returns done(). @throws Error once the node is closed
  template <class Done>
  bool wait_until(std::unique_lock<std::mutex>& lock, Deadline deadline, const Done& done) {
    return incoming_.wait_until(lock, deadline, [&] {
      check_open();
      return done();
    });
  }

  /// Waits until the quorum is complete or has become unreachable. Returns false on timeout.
  bool await(std::unique_lock<std::mutex>& lock, const Quorum& quorum, Deadline deadline) {
    check_open();
    const node::Inbox& inbox = state_.inbox();
    inbox.check(quorum);
    state_.inbox().begin(quorum);
    notify_senders();
    return wait_until(lock, deadline, [&] { return inbox.has(quorum) || !inbox.can_come(quorum); });
  }

  // These threads end only when their peer is lost or the node is closed.

  void send_all(int peer) noexcept {
    try {
      while (const std::optional<node::NodeMessage> outgoing = next(peer))
        lines_.send(peer, *outgoing);
    } catch (const std::exception&) {  // Only the receiving thread marks a peer as lost.
      const std::lock_guard lock(mutex_);
      state_.close_outbox(peer);
      incoming_.notify_all();
    }
  }

  void receive_all(int peer) noexcept {
    std::string why;
    try {
      while (why.empty()) why = receive(peer);
    } catch (const std::exception& error) {
      why = error.what();
    }
    const std::lock_guard lock(mutex_);
    if (closed_) return;
    state_.lose(peer, why);
    incoming_.notify_all();
    outgoing_[peer].notify_all();
  }

  /// Waits for the next message to send. Returns nullopt once there will be no more.
  std::optional<node::NodeMessage> next(int peer) {
    std::unique_lock lock(mutex_);
    outgoing_[peer].wait(lock,
                         [&] { return closed_ || state_.is_gone(peer) || state_.has_next(peer); });
    return closed_ ? std::nullopt : state_.next(peer);
  }

  /// Receives one message. Returns the reason to stop receiving from the peer, or "" to continue.
  std::string receive(int peer) {
    NodeFrame frame;
    lines_.receive(peer, frame);
    node::Reception incoming;
    {
      const std::lock_guard lock(mutex_);
      incoming = state_.header(peer, frame);
      incoming_.notify_all();
      outgoing_[peer].notify_all();
    }
    if (!incoming.vector_follows) return incoming.fault;
    std::shared_ptr<void> vector = lines_.room();
    lines_.receive(peer, vector.get());
    const std::lock_guard lock(mutex_);
    state_.arrive(peer, frame, incoming.fate,
                  incoming.fate == Fate::kKeep ? std::move(vector) : nullptr);
    incoming_.notify_all();
    outgoing_[peer].notify_all();
    return "";
  }

  mutable std::mutex mutex_;
  node::NodeState state_;
  const JobRanks job_ranks_;
  const std::size_t vector_bytes_;
  node::Lines lines_;
  Condition incoming_;                     // wakes callers that wait for other ranks
  std::unique_ptr<Condition[]> outgoing_;  // [rank] wakes the sending thread for that rank
  bool closed_ = false;
  std::mutex joining_;
  std::vector<Thread> threads_;
};

Node::Node(std::shared_ptr<Transport> transport, std::int64_t count, DType dtype,
           NodeOptions options)
    : impl_(std::make_unique<Impl>(of_host(std::move(transport)), count, dtype, options)) {}

Node::~Node() = default;

int Node::rank() const { return impl_->state().rank(); }
int Node::size() const { return impl_->state().size(); }
std::int64_t Node::count() const { return impl_->state().shape().count; }
DType Node::dtype() const { return impl_->state().shape().dtype; }

void Node::publish(int kind, std::int64_t step, const void* x, const std::vector<int>& to) {
  impl_->publish(kind, step, x, to);
}
void Node::publish(int kind, std::int64_t step, const std::shared_ptr<const void>& x,
                   const std::vector<int>& to) {
  impl_->publish(kind, step, x, to);
}
Collected Node::collect(const Quorum& quorum, Deadline deadline) {
  return impl_->collect(quorum, deadline);
}
bool Node::wait(const Quorum& quorum, Deadline deadline) { return impl_->wait(quorum, deadline); }
bool Node::flush(Deadline deadline) { return impl_->flush(deadline); }
std::vector<PeerAccount> Node::accounts() const { return impl_->accounts(); }
std::int64_t Node::bytes_sent() const { return impl_->lines().bytes_sent(); }
std::int64_t Node::bytes_received() const { return impl_->lines().bytes_received(); }
void Node::close() noexcept { impl_->close(); }

}  // namespace byzccl
