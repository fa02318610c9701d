// SPDX-License-Identifier: MIT
// The transport for ranks that are threads: a mailbox per ordered pair, and a map as the store.

#include <byzccl/local_transport.hpp>
#include <map>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "csrc/transport/endpoint.hpp"
#include "csrc/transport/mailbox.hpp"

namespace byzccl {
namespace {

using transport::check_peer;
using transport::Mailbox;
using transport::NoMessage;
using transport::Receipt;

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
