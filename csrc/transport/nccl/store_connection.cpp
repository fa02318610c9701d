// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/store_connection.hpp"

#include <netinet/tcp.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <cerrno>
#include <cstdint>
#include <cstring>
#include <system_error>
#include <utility>

namespace byzccl::nccl {
namespace {

constexpr int kSocketFlags = SOCK_NONBLOCK | SOCK_CLOEXEC;
/// A peer that has stopped reading must not fill this process's memory.
constexpr std::size_t kMaxUnsentBytes = std::size_t{8} << 20;

/// It precedes the key and the value. All ranks have the same byte order, as NCCL requires.
struct WriteHeader {
  std::uint16_t key_bytes;
  std::uint16_t value_bytes;
  std::uint16_t replaces;
};

std::string errno_text() { return std::generic_category().message(errno); }

void check_errno(bool succeeded, const char* action) {
  if (!succeeded) throw Error(concat("cannot ", action, ": ", errno_text()));
}

}  // namespace

Socket::Socket(int descriptor) : descriptor_(descriptor) {
  check_errno(descriptor >= 0, "open a socket");
}

Socket::Socket(Socket&& other) noexcept : descriptor_(std::exchange(other.descriptor_, -1)) {}

Socket::~Socket() {
  if (descriptor_ >= 0) close(descriptor_);
}

Socket Socket::listen_at(HostAddress& address) {
  Socket made(socket(address.any.sa_family, SOCK_STREAM | kSocketFlags, 0));
  socklen_t bytes = sizeof address;
  check_errno(bind(made.descriptor_, &address.any, bytes) == 0 &&
                  listen(made.descriptor_, SOMAXCONN) == 0 &&
                  getsockname(made.descriptor_, &address.any, &bytes) == 0,
              "listen");
  return made;
}

Socket Socket::connect_to(const HostAddress& address) {
  Socket made(socket(address.any.sa_family, SOCK_STREAM | kSocketFlags, 0));
  check_errno(connect(made.descriptor_, &address.any, sizeof address) == 0 || errno == EINPROGRESS,
              "connect");
  return made;
}

std::optional<Socket> Socket::accept_next() const {
  const int accepted = accept4(descriptor_, nullptr, nullptr, kSocketFlags);
  if (accepted < 0 && (errno == EAGAIN || errno == EINTR || errno == ECONNABORTED)) return {};
  return Socket(accepted);
}

StoreConnection::StoreConnection(Socket socket) : socket_(std::move(socket)) {
  // A write that the kernel holds back can be lost if the process then exits.
  const int on = 1;
  setsockopt(descriptor(), IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
}

void StoreConnection::fail(const std::string& reason) {
  if (failure_.empty()) failure_ = reason;
}

void StoreConnection::fail_unless_busy() {
  if (errno != EAGAIN && errno != EINTR) fail(errno_text());
}

void StoreConnection::queue(const StoreWrite& write) {
  BYZCCL_CHECK(write.key.size() + write.value.size() <= StoreWrite::kMaxBytes,
               "a key and its value must fit in ", StoreWrite::kMaxBytes, " bytes");
  if (unsent_.size() > kMaxUnsentBytes) return fail("the peer has stopped reading");
  const WriteHeader header{static_cast<std::uint16_t>(write.key.size()),
                           static_cast<std::uint16_t>(write.value.size()), write.replaces};
  unsent_.append(reinterpret_cast<const char*>(&header), sizeof header);
  unsent_.append(write.key).append(write.value);
}

void StoreConnection::flush() {
  if (unsent_.empty()) return;
  const ssize_t sent = send(descriptor(), unsent_.data(), unsent_.size(), MSG_NOSIGNAL);
  if (sent < 0) return fail_unless_busy();
  unsent_.erase(0, static_cast<std::size_t>(sent));
}

bool StoreConnection::read_up_to(std::size_t bytes) {
  while (received_.size() < bytes) {
    std::array<char, 4096> part;
    const ssize_t count =
        recv(descriptor(), part.data(), std::min(part.size(), bytes - received_.size()), 0);
    if (count < 0) fail_unless_busy();
    if (count == 0) fail("the connection was closed");
    if (count <= 0) return false;
    received_.append(part.data(), static_cast<std::size_t>(count));
  }
  return true;
}

std::optional<StoreWrite> StoreConnection::receive() {
  WriteHeader header;
  if (!read_up_to(sizeof header)) return {};
  std::memcpy(&header, received_.data(), sizeof header);
  const std::size_t bytes = std::size_t{header.key_bytes} + header.value_bytes;
  if (bytes > StoreWrite::kMaxBytes) {
    fail("the peer has sent too long a message");
    return {};
  }
  if (!read_up_to(sizeof header + bytes)) return {};
  const std::string whole = std::exchange(received_, {});
  return StoreWrite{whole.substr(sizeof header, header.key_bytes),
                    whole.substr(sizeof header + header.key_bytes), header.replaces != 0};
}

}  // namespace byzccl::nccl
