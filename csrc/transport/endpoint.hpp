// SPDX-License-Identifier: MIT
// The argument check and the empty message that all transports share.

#pragma once

#include <byzccl/transport.hpp>

namespace byzccl::transport {

/// The Work of a zero-byte message, which is complete at once.
class NoMessage final : public Work {
 public:
  void wait(Deadline) override {}
  bool is_done() override { return true; }
};

/// @throws InvalidArgument
inline void check_peer(int peer, int rank, int size) {
  BYZCCL_CHECK(peer >= 0 && peer < size && peer != rank, "no messages between rank ", rank,
               " and rank ", peer, " of ", size);
}

}  // namespace byzccl::transport
