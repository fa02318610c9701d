// SPDX-License-Identifier: MIT
#include "torch_on_cpu/mesh.hpp"

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <deque>
#include <functional>
#include <map>
#include <span>
#include <stdexcept>
#include <system_error>
#include <thread>
#include <tuple>
#include <utility>

namespace torch_on_cpu {
namespace {

/// A wait notices an abort after this long.
constexpr int kPollMilliseconds = 10;
/// An aborted rank sends this header in place of a message's size, and no data.
constexpr std::uint64_t kSkipped = ~std::uint64_t{0};

int checked(int result, const char* call) {
  if (result < 0) throw std::system_error(errno, std::generic_category(), call);
  return result;
}

int new_socket() { return checked(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0), "socket"); }

/// The address is abstract, so a killed rank leaves no file behind. Ranks in different network
/// namespaces cannot reach such an address, and need a folder in TORCH_ON_CPU_SOCKETS.
sockaddr_un address_of(const std::string& mesh, int rank) {
  sockaddr_un address{.sun_family = AF_UNIX, .sun_path = {}};
  const std::string name = mesh + "/" + std::to_string(rank);
  const char* const folder = std::getenv("TORCH_ON_CPU_SOCKETS");
  if (folder == nullptr) {
    name.copy(address.sun_path + 1, sizeof address.sun_path - 1);
    return address;
  }
  const std::string path = folder + ("/" + std::to_string(std::hash<std::string>()(name)));
  if (path.size() >= sizeof address.sun_path) throw std::length_error(path + " is too long");
  path.copy(address.sun_path, path.size());
  return address;
}

/// The messages that wait for one direction of one socket. Each is preceded by its size.
class Lane {
 public:
  void add(const Message& message) { messages_.push_back(message); }
  bool is_done() const { return messages_.empty(); }
  bool has_lost_peer() const { return has_lost_peer_; }

  /// Moves as much as the socket takes or has.
  void advance(int socket) {
    while (!is_done()) {
      const Message& message = messages_.front();
      if (message.sends) header_ = message.bytes;
      const std::span<std::byte> rest = rest_of(message);
      if (rest.empty()) {
        messages_.pop_front();
        moved_ = 0;
        continue;
      }
      const ssize_t count =
          message.sends ? send(socket, rest.data(), rest.size(), MSG_DONTWAIT | MSG_NOSIGNAL)
                        : recv(socket, rest.data(), rest.size(), MSG_DONTWAIT);
      if (count < 0 && (errno == EAGAIN || errno == EINTR)) return;
      if (count <= 0) {
        has_lost_peer_ = true;
        if (message.sends) messages_.clear();  // NCCL may have put them into its buffers.
        return;
      }
      moved_ += static_cast<std::size_t>(count);
    }
  }

  /// Completes the peer's receives without data. It cannot do so in the middle of a message.
  void skip(int socket) const {
    for (const Message& message : messages_) {
      if (!message.sends) return;
      if (moved_ == 0 && send(socket, &kSkipped, sizeof kSkipped, MSG_DONTWAIT | MSG_NOSIGNAL) > 0)
        continue;
      shutdown(socket, SHUT_WR);
      return;
    }
  }

 private:
  std::span<std::byte> rest_of(const Message& message) {
    if (moved_ < sizeof header_)
      return std::as_writable_bytes(std::span(&header_, 1)).subspan(moved_);
    if (header_ == kSkipped) return {};
    if (header_ != message.bytes) {
      throw std::runtime_error("NCCL: a send of " + std::to_string(header_) +
                               " bytes meets a receive of " + std::to_string(message.bytes));
    }
    return std::span(static_cast<std::byte*>(message.data), message.bytes)
        .subspan(moved_ - sizeof header_);
  }

  std::deque<Message> messages_;
  std::uint64_t header_ = 0;
  std::size_t moved_ = 0;  // It counts the first message's bytes, header included.
  bool has_lost_peer_ = false;
};

/// The key is the socket and whether the lane sends.
using Lanes = std::map<std::pair<int, bool>, Lane>;

void run(Lanes lanes, const std::atomic<bool>& is_aborted, std::atomic<int>& closed_socket) {
  while (!is_aborted) {
    std::vector<pollfd> awaited;
    bool is_done = true;
    for (auto& [key, lane] : lanes) {
      const auto [socket, sends] = key;
      lane.advance(socket);
      if (lane.has_lost_peer() && closed_socket < 0) closed_socket = socket;
      if (lane.is_done()) continue;
      is_done = false;
      const short event = sends ? POLLOUT : POLLIN;
      if (!lane.has_lost_peer()) awaited.push_back({socket, event, 0});
    }
    if (is_done) return;
    poll(awaited.data(), awaited.size(), kPollMilliseconds);
  }
  for (const auto& [key, lane] : lanes) lane.skip(key.first);
}

}  // namespace

Mesh::~Mesh() { std::ranges::for_each(links_, hang_up); }

void Mesh::hang_up(const Link& link) {
  close(link.out);
  if (link.in != link.out) close(link.in);
}

/// This and answer() return a connected socket, or -1 after abort().
int Mesh::dial(int rank) const {
  const sockaddr_un address = address_of(name_, rank);
  const int link = new_socket();
  while (!is_aborted_) {
    if (::connect(link, reinterpret_cast<const sockaddr*>(&address), sizeof address) == 0)
      return link;
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  close(link);
  return -1;
}

int Mesh::answer(int listener) const {
  pollfd awaited{listener, POLLIN, 0};
  while (!is_aborted_) {
    if (poll(&awaited, 1, kPollMilliseconds) > 0)
      return checked(accept4(listener, nullptr, nullptr, SOCK_CLOEXEC), "accept4");
  }
  return -1;
}

void Mesh::connect(const Member& own, int size) {
  const sockaddr_un address = address_of(name_, own.rank);
  const int listener = new_socket();
  checked(bind(listener, reinterpret_cast<const sockaddr*>(&address), sizeof address), "bind");
  checked(listen(listener, size), "listen");
  int loop[2];
  checked(socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, loop), "socketpair");

  Member told = own;
  std::deque<std::pair<Member, Link>> met{{own, {loop[0], loop[1]}}};
  Lanes greetings;
  for (int peer = 0; peer < size; ++peer) {
    if (peer == own.rank) continue;
    const int socket = peer < own.rank ? dial(peer) : answer(listener);
    Member& heard = met.emplace_back(Member{}, Link{socket, socket}).first;
    greetings[{socket, true}].add({true, peer, &told, sizeof told});
    greetings[{socket, false}].add({false, peer, &heard, sizeof heard});
  }
  close(listener);
  run(std::move(greetings), is_aborted_, closed_socket_);

  std::ranges::sort(met, {},
                    [](const auto& one) { return std::tie(one.first.key, one.first.rank); });
  for (const auto& [member, link] : met) {
    if (member.rank == own.rank) rank_ = this->size();
    member.color == own.color ? links_.push_back(link) : hang_up(link);
  }
  name_ += ":" + std::to_string(own.color);
  is_connected_ = !is_aborted_;
}

void Mesh::move(const std::vector<Message>& messages) {
  const std::lock_guard lock(moving_);
  Lanes lanes;
  for (const Message& message : messages) {
    const Link& link = links_.at(static_cast<std::size_t>(message.peer));
    lanes[{message.sends ? link.out : link.in, message.sends}].add(message);
  }
  run(std::move(lanes), is_aborted_, closed_socket_);
}

void Mesh::cut(int peer) const { shutdown(links_.at(peer).out, SHUT_RDWR); }

int Mesh::lost_peer() const {
  if (!is_connected_) return -1;
  const auto found = std::ranges::find(links_, closed_socket_.load(), &Link::out);
  return found == links_.end() ? -1 : static_cast<int>(found - links_.begin());
}

void Mesh::abort() {
  is_aborted_ = true;
  const std::lock_guard lock(moving_);
}

}  // namespace torch_on_cpu
