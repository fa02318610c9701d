// SPDX-License-Identifier: MIT
// The transport of a communicator whose backend the library has created.

#pragma once

#include <memory>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/transport/shared_memory.hpp"

namespace byzccl::torch {

/// Like c10d_transport(), but it posts receives in advance, so that a control message takes half of
/// a round trip. Some are still posted when it is destroyed, so nothing else may hold `backend`.
/// @param sharing  the ranks whose long messages go through shared memory if they are on one host
/// @param preposts_payload  whether a checksum to any other rank also posts the receive of its next
///     payload, which keeps up to 2 MiB resident for each peer
std::shared_ptr<Transport> preposting_c10d_transport(c10::intrusive_ptr<c10d::Backend> backend,
                                                     const c10::intrusive_ptr<c10d::Store>& store,
                                                     int store_host, RankRange sharing,
                                                     bool preposts_payload);

}  // namespace byzccl::torch
