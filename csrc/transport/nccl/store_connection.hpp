// SPDX-License-Identifier: MIT
// A TCP connection that carries the writes of a store. No function blocks.

#pragma once

#include <cstddef>
#include <optional>
#include <string>

#include "csrc/transport/nccl/host_address.hpp"

namespace byzccl::nccl {

/// Owns a non-blocking socket or event descriptor that is closed on exec.
class Socket {
 public:
  /// Sets the port in `address`. @throws Error
  static Socket listen_at(HostAddress& address);
  /// Only begins to connect. @throws Error
  static Socket connect_to(const HostAddress& address);
  /// Returns nothing if no connection is waiting. @throws Error
  std::optional<Socket> accept_next() const;

  /// @throws Error with the text of errno if `descriptor` is negative
  explicit Socket(int descriptor);
  Socket(Socket&& other) noexcept;
  ~Socket();
  int descriptor() const { return descriptor_; }

 private:
  int descriptor_;
};

struct StoreWrite {
  /// The limit for a key and its value together.
  static constexpr std::size_t kMaxBytes = 16384;

  std::string key;
  std::string value;
  bool replaces = true;  ///< whether it also applies to a key that exists
};

class StoreConnection {
 public:
  explicit StoreConnection(Socket socket);

  int descriptor() const { return socket_.descriptor(); }
  /// Why the connection has ended, or "" while it works.
  const std::string& failure() const { return failure_; }
  void fail(const std::string& reason);

  /// Adds to what flush() sends. @throws InvalidArgument if the write is too long
  void queue(const StoreWrite& write);
  void flush();
  bool has_unsent() const { return !unsent_.empty(); }
  /// Returns the next write that has arrived, even if the peer has gone since.
  std::optional<StoreWrite> receive();

 private:
  bool read_up_to(std::size_t bytes);
  void fail_unless_busy();

  Socket socket_;
  std::string unsent_;
  std::string received_;  // the beginning of one write
  std::string failure_;
};

}  // namespace byzccl::nccl
