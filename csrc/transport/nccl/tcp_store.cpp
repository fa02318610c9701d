// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/tcp_store.hpp"

#include <poll.h>
#include <sys/eventfd.h>

#include <algorithm>
#include <cerrno>
#include <exception>
#include <list>
#include <map>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "csrc/faults/ranks.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "csrc/transport/nccl/store_connection.hpp"

namespace byzccl::nccl {
namespace {

/// The server keeps a value of this key for each connection, and writes it to kLostKey when that
/// connection closes, unless it is empty.
const std::string kJoiningKey = "byzccl/joining";
const std::string kLostKey = "byzccl/lost-while-joining";
/// The server ends with rank 0, so the ranks notice that loss themselves.
const std::string kHostJoinedKey = "byzccl/host-joined";

/// A rank's first write has this key, which the server's answer repeats.
std::string key_of_token(const StoreAccess& access) {
  return concat(access.token[0], "-", access.token[1]);
}

class StoreServer {
 public:
  StoreServer(StoreAccess& access, int ranks)
      : ranks_(static_cast<std::size_t>(ranks)),
        token_(key_of_token(access)),
        listener_(Socket::listen_at(access.address)),
        entries_{{token_, ""}},
        thread_([this] { run(); }) {}
  ~StoreServer() {
    eventfd_write(stop_.descriptor(), 1);
    thread_.join();
  }

 private:
  static constexpr std::size_t kMaxStrangers = 64;
  static constexpr std::size_t kMaxKeysPerRank = 256;
  /// After the signal to stop, these rounds forward the last writes of rank 0.
  static constexpr int kLastRounds = 8;

  struct Client {
    StoreConnection connection;
    bool is_rank = false;
    std::string joining = {};  ///< the value of kJoiningKey
  };

  void run() noexcept {
    try {
      for (int left = kLastRounds; left > 0;) left -= serve() ? 1 : 0;
    } catch (const std::exception&) {  // The ranks find their connections closed.
    }
    listener_.reset();
    clients_.clear();
  }

  /// Takes one write from each client at most, so that none can hold up the others. Returns whether
  /// the server has been told to stop.
  bool serve() {
    std::vector<pollfd> watched;
    watched.reserve(clients_.size() + 2);
    for (const Client& client : clients_) {
      const short events = client.connection.has_unsent() ? POLLIN | POLLOUT : POLLIN;
      watched.push_back({client.connection.descriptor(), events, 0});
    }
    if (listener_) watched.push_back({listener_->descriptor(), POLLIN, 0});
    watched.push_back({stop_.descriptor(), POLLIN, 0});
    if (poll(watched.data(), watched.size(), -1) < 0 && errno != EINTR) throw Error("poll failed");
    auto polled = watched.begin();
    for (auto client = clients_.begin(); client != clients_.end(); ++polled) {
      const auto write = polled->revents != 0 ? client->connection.receive() : std::nullopt;
      // The last writes of a rank that has exited still count.
      const bool stays = write ? handle(*client, *write) : client->connection.failure().empty();
      if (!stays && !client->joining.empty()) publish({kLostKey, client->joining});
      client = stays ? std::next(client) : clients_.erase(client);
    }
    if (listener_) accept_client();
    for (Client& client : clients_) client.connection.flush();
    return watched.back().revents != 0;
  }

  void accept_client() {
    const auto is_stranger = [](const Client& client) { return !client.is_rank; };
    if (admitted_ >= ranks_) {
      listener_.reset();
      clients_.remove_if(is_stranger);
    } else if (std::optional<Socket> socket = listener_->accept_next()) {
      clients_.push_back({StoreConnection(std::move(*socket))});
      if (clients_.size() > ranks_ + kMaxStrangers)
        clients_.erase(std::ranges::find_if(clients_, is_stranger));
    }
  }

  /// Returns whether the client may stay connected.
  bool handle(Client& client, const StoreWrite& write) {
    if (!client.is_rank) {
      if (write.key != token_) return false;
      client.is_rank = true;
      ++admitted_;
      for (const auto& [key, value] : entries_) client.connection.queue({key, value});
      return true;
    }
    if (write.key == kJoiningKey) {
      client.joining = write.value;
      return true;
    }
    if (const auto found = entries_.find(write.key); found != entries_.end()) {
      if (!write.replaces || found->second == write.value) return true;
    } else if (entries_.size() >= kMaxKeysPerRank * ranks_) {
      return false;
    }
    publish(write);
    return true;
  }

  void publish(const StoreWrite& write) {
    entries_[write.key] = write.value;
    for (Client& reader : clients_) {
      if (reader.is_rank) reader.connection.queue(write);
    }
  }

  const std::size_t ranks_;
  const std::string token_;
  std::optional<Socket> listener_;
  std::map<std::string, std::string> entries_;
  std::list<Client> clients_;  // the oldest first
  std::size_t admitted_ = 0;
  const Socket stop_{eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)};
  Thread thread_;
};

class TcpStore final : public Store {
 public:
  TcpStore(const HostAddress& address, std::chrono::milliseconds patience,
           std::shared_ptr<void> server)
      : server_(std::move(server)), patience_(patience), connection_(Socket::connect_to(address)) {}

  void put(const std::string& key, const std::string& value) override {
    send({key, value});
    if (const std::string reason = failure(); !reason.empty()) throw unreachable(reason);
  }

  std::optional<std::string> get(const std::string& key) override {
    const std::lock_guard lock(mutex_);
    connection_.flush();
    for (const Deadline deadline = Clock::now() + patience_; Clock::now() < deadline;) {
      std::optional<StoreWrite> write = connection_.receive();
      if (!write) break;
      entries_[write->key] = std::move(write->value);
    }
    if (!connection_.failure().empty() && !entries_.contains(kHostJoinedKey)) {
      entries_.try_emplace(kLostKey, "0");
    }
    const auto found = entries_.find(key);
    return found != entries_.end() ? std::optional(found->second) : std::nullopt;
  }

  std::string put_first(const std::string& key, const std::string& value) override {
    send({key, value, false});
    const Deadline deadline = Clock::now() + patience_;
    while (true) {
      // This comes first, because the answer may have arrived just before the failure.
      const std::string reason = Clock::now() < deadline ? failure() : "it did not answer in time";
      if (std::optional<std::string> stored = get(key)) return std::move(*stored);
      if (!reason.empty()) throw unreachable(reason);
      pause_for(std::chrono::milliseconds(1));
    }
  }

  int host() const override { return 0; }

 private:
  static Error unreachable(const std::string& reason) {
    return Error("cannot reach rank 0 over TCP: " + reason);
  }
  void send(const StoreWrite& write) {
    const std::lock_guard lock(mutex_);
    connection_.queue(write);
    connection_.flush();
  }
  std::string failure() {
    const std::lock_guard lock(mutex_);
    return connection_.failure();
  }

  const std::shared_ptr<void> server_;
  const std::chrono::milliseconds patience_;
  std::mutex mutex_;  // guards the members below
  StoreConnection connection_;
  std::map<std::string, std::string> entries_;
};

}  // namespace

std::shared_ptr<void> serve_store(StoreAccess& access, int ranks) {
  for (std::uint64_t& word : access.token) word = Scheduler::current().draw_secret();
  return std::make_shared<StoreServer>(access, ranks);
}

std::unique_ptr<Store> connect_store(const StoreAccess& access, std::chrono::milliseconds patience,
                                     std::shared_ptr<void> server) {
  auto store = std::make_unique<TcpStore>(access.address, patience, std::move(server));
  store->put_first(key_of_token(access), "");
  return store;
}

void begin_joining(Store& store, int rank) { store.put(kJoiningKey, concat(rank)); }

void end_joining(Store& store, int rank) {
  store.put(kJoiningKey, "");
  if (rank == store.host()) store.put_first(kHostJoinedKey, "");  // It waits for the server.
}

std::optional<int> lost_while_joining(Store& store, int ranks) {
  const std::string text = store.get(kLostKey).value_or("");
  std::string_view rest = text;
  return collective::take_rank(rest, ranks);
}

}  // namespace byzccl::nccl
