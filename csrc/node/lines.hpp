// SPDX-License-Identifier: MIT
// Sends and receives frames and vectors over a transport, from any number of threads.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <cstdint>
#include <memory>
#include <mutex>

#include "csrc/device/cpu/memory_pool.hpp"
#include "csrc/node/frame.hpp"
#include "csrc/node/outbox.hpp"

namespace byzccl::node {

/// Waits have no timeout, because over Gloo a timeout closes the connections to all ranks. They end
/// on abort() or when the peer is lost.
class Lines {
 public:
  Lines(std::shared_ptr<Transport> transport, std::size_t vector_bytes);

  Transport& transport() { return *transport_; }
  /// Allocates an uninitialized buffer for one vector. @throws std::bad_alloc
  std::shared_ptr<void> room() { return pool_->allocate(vector_bytes_); }

  // At most one thread per peer and direction may call these. @throws PeerError
  void send(int peer, const NodeMessage& outgoing);
  void receive(int peer, NodeFrame& frame);
  void receive(int peer, void* vector);

  std::int64_t bytes_sent() const { return sent_; }
  std::int64_t bytes_received() const { return received_; }

 private:
  std::unique_ptr<Work> post_send(int peer, const void* data, std::size_t bytes, Channel channel);
  void receive_bytes(int peer, void* data, std::size_t bytes, Channel channel);

  const std::shared_ptr<Transport> transport_;
  const std::shared_ptr<cpu::MemoryPool> pool_ = cpu::MemoryPool::make();
  const std::size_t vector_bytes_;
  std::mutex posting_;  // a transport takes one call at a time
  std::atomic<std::int64_t> sent_{0};
  std::atomic<std::int64_t> received_{0};
};

}  // namespace byzccl::node
