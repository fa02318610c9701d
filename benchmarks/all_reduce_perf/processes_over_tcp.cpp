// SPDX-License-Identifier: MIT
// Each process has one connection to the first, which collects the bytes of all and returns them.

#include <netdb.h>
#include <poll.h>
#include <sys/eventfd.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cerrno>
#include <cstring>
#include <list>
#include <map>
#include <optional>
#include <sstream>
#include <system_error>
#include <thread>
#include <utility>
#include <vector>

#include "benchmarks/all_reduce_perf/processes.hpp"
#include "benchmarks/all_reduce_perf/watchdog.hpp"
#include "csrc/transport/nccl/store_connection.hpp"

namespace byzccl::bench {
namespace {

using nccl::Socket;
using nccl::StoreConnection;
using nccl::StoreWrite;
using std::chrono::steady_clock;
/// The key is the rank of the process at the other end.
using Connections = std::map<int, StoreConnection>;

/// A process sends its rank and the job's size under this key.
constexpr const char* kGreeting = "byzccl_all_reduce_perf";
/// The first process answers under this key: with nothing, or with the reason for its failure.
constexpr const char* kAnswer = "answer";
constexpr std::chrono::milliseconds kRetry{50};

/// Sends what is queued, and waits briefly until more can be sent or received.
void advance(StoreConnection& connection) {
  connection.flush();
  const short events = connection.has_unsent() ? POLLIN | POLLOUT : POLLIN;
  pollfd awaited{connection.descriptor(), events, 0};
  poll(&awaited, 1, static_cast<int>(kRetry.count()));
}

/// Returns nothing if the name is unknown, which in a cluster it may be until the host is up.
std::vector<nccl::HostAddress> addresses_of(const std::string& host, int port) {
  addrinfo hints = {};
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  if (getaddrinfo(host.c_str(), std::to_string(port).c_str(), &hints, &found) != 0) return {};
  std::vector<nccl::HostAddress> addresses;
  for (const addrinfo* entry = found; entry != nullptr; entry = entry->ai_next) {
    if (entry->ai_addrlen > sizeof(nccl::HostAddress)) continue;
    std::memcpy(&addresses.emplace_back(), entry->ai_addr, entry->ai_addrlen);
  }
  freeaddrinfo(found);
  return addresses;
}

/// It listens on all interfaces, because a host may resolve its own name to another address than
/// its peers do. Only a job on the loopback interface stays there.
Socket listen_for_processes(const std::string& host, int port) {
  const bool is_loopback = host == "localhost" || host == "::1" || host.starts_with("127.");
  std::vector<nccl::HostAddress> addresses = addresses_of(is_loopback ? host : "::", port);
  if (!is_loopback) std::ranges::copy(addresses_of("0.0.0.0", port), std::back_inserter(addresses));
  int reason = EADDRNOTAVAIL;
  for (const nccl::HostAddress& address : addresses) {
    const int made = socket(address.any.sa_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (made < 0) continue;
    Socket listener(made);
    const int on = 1;
    const int off = 0;
    // The closed connections of the previous run must not keep the port.
    setsockopt(made, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    setsockopt(made, IPPROTO_IPV6, IPV6_V6ONLY, &off, sizeof off);
    if (bind(made, &address.any, sizeof address) == 0 && listen(made, SOMAXCONN) == 0)
      return listener;
    reason = errno;
    if (reason == EADDRINUSE) break;
  }
  throw Error(concat("cannot listen on port ", port, ": ", std::generic_category().message(reason),
                     "; choose another with --port"));
}

/// Takes the connection of a process that has greeted. Returns what is wrong with it, or "".
std::string admit(const std::string& greeting, int size, StoreConnection& connection,
                  Connections& met) {
  int rank = 0;
  int their_size = 0;
  std::istringstream(greeting) >> rank >> their_size;
  if (their_size != size || rank < 1 || rank >= size)
    return concat("process ", rank, " of ", their_size, " has come to a job of ", size);
  if (met.contains(rank)) return concat("two processes have the rank ", rank);
  met.emplace(rank, std::move(connection));
  return "";
}

std::string missing_text(const Connections& met, int size, std::chrono::seconds timeout) {
  constexpr int kMostListed = 16;
  std::string ranks;
  int count = 0;
  for (int rank = 1; rank < size; ++rank) {
    if (!met.contains(rank) && ++count <= kMostListed) ranks += concat(" ", rank);
  }
  return concat(count, " of ", size, " processes did not connect within ", timeout.count(),
                " s (--timeout):", ranks, count > kMostListed ? " ..." : "",
                ". To run this process alone, set RANK=0 WORLD_SIZE=1");
}

void answer(StoreConnection& connection, const std::string& failure) {
  connection.queue({kAnswer, failure});
  connection.flush();
}

Connections accept_processes(const Launch& launch, int port, std::chrono::seconds timeout) {
  constexpr std::size_t kMostStrangers = 64;
  const Socket listener = listen_for_processes(launch.master_address, port);
  const auto deadline = steady_clock::now() + timeout;
  Connections met;
  std::list<StoreConnection> unknown;
  std::string failure;
  while (std::ssize(met) + 1 < launch.size && failure.empty()) {
    pollfd awaited{listener.descriptor(), POLLIN, 0};
    poll(&awaited, 1, static_cast<int>(kRetry.count()));
    if (std::optional<Socket> socket = listener.accept_next())
      unknown.emplace_back(std::move(*socket));
    if (unknown.size() > launch.size + kMostStrangers) unknown.pop_front();
    for (auto next = unknown.begin(); next != unknown.end() && failure.empty();) {
      const std::optional<StoreWrite> write = next->receive();
      if (write && write->key == kGreeting) failure = admit(write->value, launch.size, *next, met);
      if (!failure.empty()) answer(*next, failure);
      next = write || !next->failure().empty() ? unknown.erase(next) : std::next(next);
    }
    if (failure.empty() && std::ssize(met) + 1 < launch.size && steady_clock::now() > deadline)
      failure = missing_text(met, launch.size, timeout);
  }
  for (auto& [rank, connection] : met) answer(connection, failure);
  if (!failure.empty()) throw Error(failure);
  return met;
}

/// Greets the first process, and returns whether it has answered. Otherwise the connection has
/// failed. @throws Error if the answer is a failure
bool greet(StoreConnection& connection, const Launch& launch, steady_clock::time_point deadline) {
  // An address that drops packets must leave time for the others.
  const auto connect_deadline = std::min(deadline, steady_clock::now() + std::chrono::seconds(5));
  connection.queue({kGreeting, concat(launch.rank, " ", launch.size)});
  while (connection.failure().empty()) {
    advance(connection);
    if (const std::optional<StoreWrite> write = connection.receive()) {
      if (write->key == kAnswer && write->value.empty()) return true;
      if (write->key == kAnswer) throw Error("process 0 has given up: " + write->value);
      connection.fail("another program has answered");
    }
    if (steady_clock::now() > (connection.has_unsent() ? connect_deadline : deadline))
      connection.fail("there was no answer");
  }
  return false;
}

Connections connect_to_first(const Launch& launch, int port, std::chrono::seconds timeout) {
  // The first process should give up earlier, because it knows who is missing.
  const auto deadline = steady_clock::now() + timeout + std::chrono::seconds(2);
  std::string reason = "the name is unknown";
  for (; steady_clock::now() < deadline; std::this_thread::sleep_for(4 * kRetry)) {
    for (const nccl::HostAddress& address : addresses_of(launch.master_address, port)) {
      Connections first;
      try {
        first.emplace(0, StoreConnection(Socket::connect_to(address)));
      } catch (const Error& error) {
        reason = error.what();
        continue;
      }
      if (greet(first.at(0), launch, deadline)) return first;
      reason = first.at(0).failure();
    }
  }
  throw Error(concat("cannot meet process 0 at ", launch.master_address, ", port ", port,
                     ", within ", timeout.count(), " s (--timeout): ", reason));
}

std::string lost_text(int rank) {
  return concat("the connection to process ", rank, " has ended; see the output of that process");
}

class TcpProcesses final : public Processes {
 public:
  TcpProcesses(int rank, int size, Connections connections)
      : rank_(rank),
        size_(static_cast<std::size_t>(size)),
        connections_(std::move(connections)),
        watcher_([this] { watch(); }) {}
  ~TcpProcesses() override { stop_watching(); }

  std::string all_gather(const std::string& own) override {
    if (rank_ != 0) {
      send(0, own);
      return receive(0, own.size() * size_);
    }
    std::string all = own;
    for (const auto& [peer, connection] : connections_) all += receive(peer, own.size());
    for (const auto& [peer, connection] : connections_) send(peer, all);
    return all;
  }

  /// No process gets past the gather before all have stopped watching.
  void finish() override {
    stop_watching();
    all_gather("end");
  }

  const char* name() const override { return "TCP"; }

 private:
  void send(int peer, const std::string& bytes) {
    StoreConnection& connection = connections_.at(peer);
    for (std::size_t at = 0; at < bytes.size(); at += StoreWrite::kMaxBytes) {
      connection.queue({"", bytes.substr(at, StoreWrite::kMaxBytes)});
    }
    for (connection.flush(); connection.has_unsent(); connection.flush()) {
      if (!connection.failure().empty()) throw Error(lost_text(peer));
      advance(connection);
    }
  }

  std::string receive(int peer, std::size_t count) {
    StoreConnection& connection = connections_.at(peer);
    std::string bytes;
    while (bytes.size() < count) {
      if (const std::optional<StoreWrite> write = connection.receive()) {
        bytes += write->value;
      } else if (connection.failure().empty()) {
        advance(connection);
      } else {
        throw Error(lost_text(peer));
      }
    }
    if (bytes.size() != count) throw Error(concat("process ", peer, " runs another program"));
    return bytes;
  }

  /// The ranks may be waiting in NCCL, which does not notice a process that has ended.
  void watch() const {
    std::vector<pollfd> watched{{stop_.descriptor(), POLLIN, 0}};
    for (const auto& [peer, connection] : connections_) {
      watched.push_back({connection.descriptor(), POLLRDHUP, 0});
    }
    while (poll(watched.data(), watched.size(), -1) < 0 && errno == EINTR) {
    }
    auto polled = watched.begin();
    if (polled->revents != 0) return;
    for (const auto& [peer, connection] : connections_) {
      if ((++polled)->revents != 0) exit_with_error(concat("process ", rank_), lost_text(peer));
    }
  }

  void stop_watching() {
    eventfd_write(stop_.descriptor(), 1);
    if (watcher_.joinable()) watcher_.join();
  }

  const int rank_;
  const std::size_t size_;
  Connections connections_;
  const Socket stop_{eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)};
  std::thread watcher_;
};

}  // namespace

std::unique_ptr<Processes> meet_over_tcp(const Launch& launch, int port,
                                         std::chrono::seconds timeout) {
  Connections connections = launch.rank == 0 ? accept_processes(launch, port, timeout)
                                             : connect_to_first(launch, port, timeout);
  return std::make_unique<TcpProcesses>(launch.rank, launch.size, std::move(connections));
}

}  // namespace byzccl::bench
