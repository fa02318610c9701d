// SPDX-License-Identifier: MIT
// Unsent messages for one peer. The outbox has no thread or clock of its own, and the caller must
// hold the lock.

#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <string>
#include <vector>

#include "csrc/node/frame.hpp"
#include "csrc/node/inbox.hpp"

namespace byzccl::node {

struct NodeMessage {
  NodeFrame frame;
  Vector vector = nullptr;  ///< null if no vector follows
};

class Outbox {
 public:
  explicit Outbox(const Shape& shape);

  /// @throws InvalidArgument unless the step comes after the last of its kind
  void check(int kind, std::int64_t step) const;
  /// Queues a vector. If too many of its kind are unsent, the oldest is dropped.
  void publish(int kind, std::int64_t step, Vector vector);
  /// Returns the next message to send: first answers and flow control, then the oldest vector that
  /// the peer has room for. `inbox` supplies the number of vectors that this node has released.
  std::optional<NodeMessage> next(int to, const Inbox& inbox);
  bool has_next(int to, const Inbox& inbox) const;
  /// Drops the unsent vectors and sends nothing more.
  void close();

  // These handle control messages from the peer. Each returns a fault if no honest node would send
  // the message, otherwise "".
  std::string give_room(int kind, std::int64_t number);
  std::string ask(std::int64_t number);
  std::string answer(std::int64_t number);

  /// Asks the peer to confirm that all published vectors have arrived. See is_flushed().
  void flush();
  bool is_flushed() const;

 private:
  struct Unsent {
    std::int64_t step;
    std::uint64_t ticket;
    Vector vector;
  };
  struct Lane {
    std::deque<Unsent> unsent;  // at most shape_.unsent, in the order of their steps
    std::int64_t last = -1;     // the last step that was published
    std::int64_t sent = 0;
    std::int64_t freed = 0;     // vectors that the peer has released
    std::int64_t reported = 0;  // vectors that this node has reported to the peer as released
  };
  int next_lane() const;
  int room_lane(int to, const Inbox& inbox) const;
  bool may_ask() const;
  bool has_unsent() const;

  const Shape shape_;
  std::vector<Lane> lanes_;  // [kind]
  bool closed_ = false;
  std::uint64_t tickets_ = 0;
  bool unconfirmed_ = false;  // vectors were published after the last kAsk
  bool wanted_ = false;       // a kAsk is to be sent
  std::int64_t asked_ = 0;
  std::int64_t answered_ = 0;
  std::int64_t owed_ = 0;  // the number of the peer's unanswered kAsk, or 0
  std::int64_t last_ask_received_ = 0;
};

}  // namespace byzccl::node
