// SPDX-License-Identifier: MIT
// A transport over NCCL, in which each rank has its vectors on its own CUDA device. It is part of
// the library byzccl_cuda if that was built with NCCL.
//
// If ranks are threads of one process on several devices, NCCL before 2.23 accesses vectors in
// place. The library gives those devices access to its own memory. If your vectors come from
// cudaMallocAsync(), do the same for that pool (cudaMemPoolSetAccess), or set
// NCCL_P2P_DIRECT_DISABLE=1 in the environment. Memory from cudaMalloc() needs neither.

#pragma once

#include <array>
#include <byzccl/options.hpp>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstddef>
#include <memory>

struct ncclComm;

namespace byzccl {

/// How long a rank waits for the others while NCCL creates the group and connects its ranks.
inline constexpr std::chrono::milliseconds kNcclTimeout{300'000};

/// Creates a new NCCL communicator for the ranks of `control`, on the calling thread's current
/// device. All ranks must call it. `control` carries headers, the store and NCCL's unique id
/// through host memory, and belongs to the new transport afterwards. If a rank does not join, the
/// error identifies it.
///
/// The call also loads all kernels and runs the self-test of the fused kernels. Unless that passes,
/// it connects the pairs. Pass the `options` of the Communicator that will use the transport, so
/// that connections and a self-test that it does not need are left out. What else is needed happens
/// on first use, but with the number of channels that `options` have chosen.
/// @throws TransportError, NcclError, CudaError; `control` is then aborted
std::shared_ptr<Transport> nccl_transport(std::shared_ptr<Transport> control,
                                          std::chrono::milliseconds timeout = kNcclTimeout,
                                          const CommunicatorOptions& options = {});

/// The same on the device of `comm`, which has the same ranks in the same order. The two
/// communicators share nothing, so aborting one does not affect the other.
/// @throws InvalidArgument if the ranks differ, and the errors of the overload above
std::shared_ptr<Transport> nccl_transport(ncclComm* comm, std::shared_ptr<Transport> control,
                                          std::chrono::milliseconds timeout = kNcclTimeout,
                                          const CommunicatorOptions& options = {});

using UniqueId = std::array<std::byte, 128>;

/// Creates the id of a new group. Call it on one rank and pass the id to the others.
/// @throws NcclError
UniqueId unique_id();

/// Creates a group of `size` ranks from an id alone. Headers are also sent over NCCL. To identify a
/// rank that stops responding, rank 0 hosts a store over TCP (docs/guide/cpp.md). The group also
/// works if that cannot be set up, but then identifies a missing rank only among two.
/// @throws InvalidArgument, TransportError, NcclError, CudaError
std::shared_ptr<Transport> nccl_transport(const UniqueId& id, int rank, int size,
                                          std::chrono::milliseconds timeout = kNcclTimeout,
                                          const CommunicatorOptions& options = {});

}  // namespace byzccl
