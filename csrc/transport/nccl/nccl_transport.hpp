// SPDX-License-Identifier: MIT
// The transport that sends device memory over NCCL.

#pragma once

#include <byzccl/transport.hpp>
#include <memory>

#include "csrc/transport/nccl/batch.hpp"

namespace byzccl::nccl {

/// The transport over `link`, whose ranks are those of `control`.
std::shared_ptr<Transport> make_transport(std::shared_ptr<Link> link,
                                          std::shared_ptr<Transport> control);

/// The size of the sum with which a new transport makes NCCL allocate for large sums: 32 MiB.
/// Change it only while no transport is being created.
std::size_t& warm_up_bytes();

}  // namespace byzccl::nccl
