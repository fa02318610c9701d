// SPDX-License-Identifier: MIT
// Memory that the kernels of all ranks reach through NCCL's symmetric windows.

#pragma once

#include <chrono>
#include <memory>

#include "csrc/device/cuda/peer_windows.hpp"

namespace byzccl::nccl {

/// Returns null if the loaded NCCL cannot report the addresses of peers' windows (before 2.29).
/// @param timeout  the timeout of the transport
std::shared_ptr<cuda::PeerWindows> make_windows(int rank, int size,
                                                std::chrono::milliseconds timeout);

}  // namespace byzccl::nccl
