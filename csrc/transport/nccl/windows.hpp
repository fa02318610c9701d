// SPDX-License-Identifier: MIT
// Memory that the kernels of all ranks reach through NCCL's symmetric windows.

#pragma once

#include <memory>

#include "csrc/device/cuda/peer_windows.hpp"
#include "csrc/transport/nccl/batch.hpp"

namespace byzccl::nccl {

/// Returns null if the loaded NCCL cannot report the addresses of peers' windows (before 2.29).
/// @param link  the link of the ranks; it may be destroyed before the result
std::shared_ptr<cuda::PeerWindows> make_windows(const std::shared_ptr<Link>& link);

}  // namespace byzccl::nccl
