// SPDX-License-Identifier: MIT
// The work that a new transport does ahead of its first reduction. That reduction usually runs in a
// backward pass, when device memory is scarcest and other NCCL communicators are busy.

#pragma once

#include <byzccl/options.hpp>
#include <byzccl/transport.hpp>

#include "csrc/transport/nccl/batch.hpp"

namespace byzccl::nccl {

/// Runs the self-test of the fused kernels if the options of all ranks allow fusing, and connects
/// the ranks that will exchange messages. This is a collective call; the options may differ.
/// @param transport  the transport over `link`; it is aborted if this throws
/// @throws PeerError, NcclError, CudaError
void warm_up(Transport& transport, Link& link, const CommunicatorOptions& options);

}  // namespace byzccl::nccl
