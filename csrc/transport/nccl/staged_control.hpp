// SPDX-License-Identifier: MIT
// A control transport for ranks that have no connection other than NCCL.

#pragma once

#include <byzccl/transport.hpp>
#include <memory>

#include "csrc/transport/nccl/batch.hpp"

namespace byzccl::nccl {

/// A transport for host memory, staged through communicator 0 of `link` and ordered after the
/// messages on its stream. Waiting blocks the host until the deadline at most. All ranks must
/// call this function, because it sets up their store. It calls begin_joining() on that store.
std::shared_ptr<Transport> staged_control(std::shared_ptr<Link> link, int rank, int size);

}  // namespace byzccl::nccl
