// SPDX-License-Identifier: MIT
// The transport for ranks that are threads: a mailbox per ordered pair, and a map as the store.

#include <algorithm>
#include <byzccl/local_transport.hpp>
#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "csrc/scheduler/scheduler.hpp"
#include "csrc/transport/endpoint.hpp"

namespace byzccl {
namespace {

// One direction of the link between two ranks that are threads. It holds messages that were sent
// but not yet received, and receives that were posted but not yet matched.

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
  bool send(const void* data, std::size_t bytes, Channel channel) {
    const std::lock_guard lock(mutex_);
    if (sender_closed_ || receiver_closed_) return false;
    const auto asked = std::find_if(asked_.begin(), asked_.end(), [&](const auto& receipt) {
      return receipt->channel == channel;
    });
    if (asked == asked_.end()) {
      SentMessage message{channel, std::make_unique_for_overwrite<std::byte[]>(bytes), bytes};
      std::memcpy(message.data.get(), data, bytes);
      sent_.push_back(std::move(message));
    } else {
      fill(**asked, data, bytes);
      asked_.erase(asked);
      changed_.notify_all();
    }
    return true;
  }

  /// The next message of the channel goes to `data`, now or when it is sent.
  std::shared_ptr<Receipt> recv(void* data, std::size_t bytes, Channel channel) {
    auto receipt = std::make_shared<Receipt>(channel, static_cast<std::byte*>(data), bytes);
    const std::lock_guard lock(mutex_);
    if (receiver_closed_) return receipt;
    const auto sent = std::find_if(sent_.begin(), sent_.end(), [&](const SentMessage& message) {
      return message.channel == channel;
    });
    if (sent == sent_.end()) {
      asked_.push_back(receipt);
    } else {
      fill(*receipt, sent->data.get(), sent->bytes);
      sent_.erase(sent);
    }
    return receipt;
  }

  /// Returns when `receipt` is filled. A message sent before the sender closed is still delivered.
  /// @throws PeerError that names `sender`; a ProtocolError if the message has another size
  void wait(const Receipt& receipt, int sender, Deadline deadline) {
    std::unique_lock lock(mutex_);
    const bool settled = changed_.wait_until(
        lock, deadline, [&] { return receipt.filled || sender_closed_ || receiver_closed_; });
    if (receiver_closed_) throw PeerError(sender, false, "the transport was aborted");
    if (receipt.filled) {
      if (receipt.sent_bytes == receipt.bytes) return;
      throw ProtocolError(sender, concat("it sent a message of ", receipt.sent_bytes,
                                         " bytes where ", receipt.bytes, " were expected"));
    }
    if (settled) throw PeerError(sender, false, concat("rank ", sender, " closed the connection"));
    throw PeerError(sender, true, concat("rank ", sender, " did not send in time"));
  }

  bool is_filled(const Receipt& receipt) const {
    const std::lock_guard lock(mutex_);
    return receipt.filled && receipt.sent_bytes == receipt.bytes;
  }

  /// Whether `receipt` can no longer be filled, because an end has been closed.
  bool is_lost(const Receipt& receipt) const {
    const std::lock_guard lock(mutex_);
    return !receipt.filled && (sender_closed_ || receiver_closed_);
  }

  /// Closes the sending end. Later sends fail.
  void close_sender() {
    const std::lock_guard lock(mutex_);
    sender_closed_ = true;
    changed_.notify_all();
  }

  /// Closes the receiving end. None of the receiver's buffers is touched afterwards.
  void close_receiver() {
    const std::lock_guard lock(mutex_);
    receiver_closed_ = true;
    sent_.clear();
    asked_.clear();
    changed_.notify_all();
  }

 private:
  struct SentMessage {
    Channel channel;
    std::unique_ptr<std::byte[]> data;
    std::size_t bytes = 0;
  };
  static void fill(Receipt& receipt, const void* data, std::size_t bytes) {
    if (bytes == receipt.bytes) std::memcpy(receipt.data, data, bytes);
    receipt.sent_bytes = bytes;
    receipt.filled = true;
  }

  mutable std::mutex mutex_;
  Condition changed_;
  std::deque<SentMessage> sent_;  // for each channel, `sent_` or `asked_` is empty
  std::deque<std::shared_ptr<Receipt>> asked_;
  bool sender_closed_ = false;
  bool receiver_closed_ = false;
};

using transport::check_peer;
using transport::NoMessage;

class LocalStore final : public Store {
 public:
  void put(const std::string& key, const std::string& value) override {
    const std::lock_guard lock(mutex_);
    notes_[key] = value;
  }
  std::optional<std::string> get(const std::string& key) override {
    const std::lock_guard lock(mutex_);
    const auto note = notes_.find(key);
    return note == notes_.end() ? std::nullopt : std::optional(note->second);
  }
  std::string put_first(const std::string& key, const std::string& value) override {
    const std::lock_guard lock(mutex_);
    return notes_.try_emplace(key, value).first->second;
  }

 private:
  std::mutex mutex_;
  std::map<std::string, std::string> notes_;
};

/// The state that the endpoints of a group share. A mailbox is created on first use, because with
/// `ranks_per_voter` most pairs need none.
class Group {
 public:
  explicit Group(int ranks) : size(ranks), boxes_(ranks), closed_(ranks) {}

  Mailbox& box(int from, int to) {
    const std::lock_guard lock(mutex_);
    const auto [box, is_new] = boxes_[from].try_emplace(to);
    if (is_new && closed_[from]) box->second.close_sender();
    if (is_new && closed_[to]) box->second.close_receiver();
    return box->second;
  }

  void close(int rank) {
    const std::lock_guard lock(mutex_);
    closed_[rank] = true;
    for (int peer = 0; peer < size; ++peer) {
      if (boxes_[rank].contains(peer)) boxes_[rank][peer].close_sender();
      if (boxes_[peer].contains(rank)) boxes_[peer][rank].close_receiver();
    }
  }

  const int size;
  LocalStore store;

 private:
  std::mutex mutex_;
  std::vector<std::map<int, Mailbox>> boxes_;  // [from][to]
  std::vector<bool> closed_;
};

/// Messages are copied when they are sent, so a send either completes at once or fails.
class LocalSend final : public Work {
 public:
  LocalSend(int peer, bool sent) : peer_(peer), sent_(sent) {}
  void wait(Deadline) override {
    if (!sent_) throw PeerError(peer_, false, concat("rank ", peer_, " closed the connection"));
  }
  bool is_lost() override { return !sent_; }
  bool is_done() override { return sent_; }

 private:
  int peer_;
  bool sent_;
};

class LocalRecv final : public Work {
 public:
  LocalRecv(std::shared_ptr<Group> group, int from, int to, std::shared_ptr<Receipt> receipt)
      : group_(std::move(group)), from_(from), to_(to), receipt_(std::move(receipt)) {}
  void wait(Deadline deadline) override {
    group_->box(from_, to_).wait(*receipt_, from_, deadline);
  }
  bool is_lost() override { return group_->box(from_, to_).is_lost(*receipt_); }
  bool is_done() override { return group_->box(from_, to_).is_filled(*receipt_); }

 private:
  std::shared_ptr<Group> group_;
  int from_;
  int to_;
  std::shared_ptr<Receipt> receipt_;
};

class LocalTransport final : public Transport {
 public:
  LocalTransport(std::shared_ptr<Group> group, int rank) : group_(std::move(group)), rank_(rank) {}
  ~LocalTransport() override { LocalTransport::abort(); }
  LocalTransport(const LocalTransport&) = delete;
  LocalTransport& operator=(const LocalTransport&) = delete;

  int rank() const override { return rank_; }
  int size() const override { return group_->size; }

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    check_peer(peer, rank_, size());
    const bool sent = bytes == 0 || group_->box(rank_, peer).send(data, bytes, channel);
    return std::make_unique<LocalSend>(peer, sent);
  }

  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    check_peer(peer, rank_, size());
    if (bytes == 0) return std::make_unique<NoMessage>();
    return std::make_unique<LocalRecv>(group_, peer, rank_,
                                       group_->box(peer, rank_).recv(data, bytes, channel));
  }

  Store& store() override { return group_->store; }

  void abort() noexcept override { group_->close(rank_); }

 private:
  std::shared_ptr<Group> group_;
  int rank_;
};

}  // namespace

std::vector<std::shared_ptr<Transport>> local_transports(int n) {
  BYZCCL_CHECK(n >= 1 && n <= 65536, "a group has 1 to 65536 ranks, got ", n);
  const auto group = std::make_shared<Group>(n);
  std::vector<std::shared_ptr<Transport>> ends;
  ends.reserve(static_cast<std::size_t>(n));
  for (int rank = 0; rank < n; ++rank) {
    ends.push_back(std::make_shared<LocalTransport>(group, rank));
  }
  return ends;
}

}  // namespace byzccl
