// SPDX-License-Identifier: MIT
// A transport between ranks that are threads of one process.

#pragma once

#include <byzccl/transport.hpp>
#include <memory>
#include <vector>

namespace byzccl {

/// Creates a group and returns one transport for each of its n ranks. The transports keep their
/// shared state alive.
/// @throws InvalidArgument if n is not in [1, 65536]
std::vector<std::shared_ptr<Transport>> local_transports(int n);

}  // namespace byzccl
