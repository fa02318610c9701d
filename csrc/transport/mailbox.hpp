// SPDX-License-Identifier: MIT
// One direction of the link between two ranks that are threads. It holds messages that were sent
// but not yet received, and receives that were posted but not yet matched.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <deque>
#include <memory>
#include <mutex>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::transport {

/// A posted receive. The mailbox's mutex guards it.
struct Receipt {
  Channel channel = Channel::kPayload;
  std::byte* data = nullptr;
  std::size_t bytes = 0;
  std::size_t sent_bytes = 0;  ///< the size that was sent; an error if it differs from `bytes`
  bool filled = false;
};

class Mailbox {
 public:
  /// Copies the message. Returns false if either end has been closed.
  bool send(const void* data, std::size_t bytes, Channel channel);
  /// The next message of the channel goes to `data`, now or when it is sent.
  std::shared_ptr<Receipt> recv(void* data, std::size_t bytes, Channel channel);
  /// Returns when `receipt` is filled. A message sent before the sender closed is still delivered.
  /// @throws PeerError that names `sender`; a ProtocolError if the message has another size
  void wait(const Receipt& receipt, int sender, Deadline deadline);

  bool is_filled(const Receipt& receipt) const;
  /// Whether `receipt` can no longer be filled, because an end has been closed.
  bool is_lost(const Receipt& receipt) const;

  /// Closes the sending end. Later sends fail.
  void close_sender();
  /// Closes the receiving end. None of the receiver's buffers is touched afterwards.
  void close_receiver();

 private:
  struct SentMessage {
    Channel channel;
    std::unique_ptr<std::byte[]> data;
    std::size_t bytes = 0;
  };
  static void fill(Receipt& receipt, const void* data, std::size_t bytes);

  mutable std::mutex mutex_;
  Condition changed_;
  std::deque<SentMessage> sent_;  // for each channel, `sent_` or `asked_` is empty
  std::deque<std::shared_ptr<Receipt>> asked_;
  bool sender_closed_ = false;
  bool receiver_closed_ = false;
};

}  // namespace byzccl::transport
