// SPDX-License-Identifier: MIT
// The whole state of a node: its received and its unsent vectors. It has no thread, clock or
// transport, so a test can drive the states of many nodes through any schedule.

#pragma once

#include <byzccl/node.hpp>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "csrc/node/frame.hpp"
#include "csrc/node/inbox.hpp"
#include "csrc/node/outbox.hpp"

namespace byzccl::node {

/// The consequences of a header for its receiver.
struct Reception {
  std::string fault = {};  ///< set if no honest node sends this header; the peer is then cut off
  bool vector_follows = false;
  Fate fate = Fate::kKeep;
};

class NodeState {
 public:
  NodeState(int rank, int size, const Shape& shape);

  const Shape& shape() const { return shape_; }
  int rank() const { return rank_; }
  int size() const { return size_; }
  Inbox& inbox() { return inbox_; }
  const Inbox& inbox() const { return inbox_; }
  bool is_gone(int peer) const { return inbox_.accounts()[peer].gone; }

  /// @throws InvalidArgument as Node::publish
  void check(int kind, std::int64_t step, const std::vector<int>& to) const;
  /// Calls check(), then queues the vector for each rank in `to`.
  void publish(int kind, std::int64_t step, const Vector& vector, const std::vector<int>& to);

  bool has_next(int peer) const { return outboxes_[peer].has_next(peer, inbox_); }
  std::optional<NodeMessage> next(int peer) { return outboxes_[peer].next(peer, inbox_); }

  Reception header(int from, const NodeFrame& frame);
  /// Registers the vector that follows a valid header. `vector` is null if it is not to be kept.
  void arrive(int from, const NodeFrame& frame, Fate fate, Vector vector);
  /// Stops sending to that rank. Its vectors may still arrive.
  void close_outbox(int peer) { outboxes_[peer].close(); }
  /// Marks that rank as disconnected in both directions.
  void lose(int peer, const std::string& why);

  void flush();
  bool is_flushed() const;

 private:
  const int rank_;
  const int size_;
  const Shape shape_;
  Inbox inbox_;
  std::vector<Outbox> outboxes_;  // [rank]; the one of this rank stays empty
};

}  // namespace byzccl::node
