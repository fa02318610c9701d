// SPDX-License-Identifier: MIT
// A store over TCP, for ranks that have no host transport.
//
// A server in the process of rank 0 orders the writes and forwards them to all ranks, and each rank
// reads its own copy. Polling therefore causes no traffic, and a late rank still finds the verdict
// after rank 0 has exited.

#pragma once

#include <array>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <memory>
#include <optional>

#include "csrc/transport/nccl/host_address.hpp"

namespace byzccl::nccl {

/// What a rank needs to connect. The token keeps other programs out, but is not encrypted.
struct StoreAccess {
  HostAddress address = {};
  std::array<std::uint64_t, 2> token = {};
};

/// Starts a server at `access.address`, and sets the port and a random token in `access`. The
/// server stops listening once `ranks` have connected, and runs as long as the result exists.
/// @throws Error
std::shared_ptr<void> serve_store(StoreAccess& access, int ranks);

/// Connects to the server. Only this call and put_first() wait, each for `patience` at most, so a
/// get() may not yet see an earlier put(). Once the server has gone, writes throw and reads go on.
/// @param server  is kept alive by the store; it may be null
/// @throws Error
std::unique_ptr<Store> connect_store(const StoreAccess& access, std::chrono::milliseconds patience,
                                     std::shared_ptr<void> server = nullptr);

// While NCCL connects, only these connections show that a rank has died. The functions take a store
// from connect_store(), and throw as its methods do.

/// Until end_joining(), the other ranks learn of it if this rank's connection closes.
void begin_joining(Store& store, int rank);
void end_joining(Store& store, int rank);
/// A rank among `ranks` whose connection has closed between those two calls, if there is one.
std::optional<int> lost_while_joining(Store& store, int ranks);

}  // namespace byzccl::nccl
