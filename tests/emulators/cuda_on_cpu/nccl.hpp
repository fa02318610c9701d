// SPDX-License-Identifier: MIT
// The NCCL emulator's additions to nccl.h, and the ways in which it is stricter than NCCL.
//
// - A send completes only once its receive has taken the data, however small. NCCL may buffer it.
// - The messages of a group start and end together. Everything else on the stream waits.
// - The first group between two ranks ends only when both have entered it, because connections are
//   established then.
// - A captured call that needs a new connection fails. NCCL would allocate during the capture.
// - ncclCommDestroy() waits until every connected peer has finalized, destroyed or aborted its
//   communicator, as it does among the processes of a node.
// - ncclCommDestroy() and ncclCommAbort() return only once no graph holds a call, as in NCCL.
// - The messages that an aborted rank has enqueued end normally on its peers, which receive an
//   older message in their place. NCCL's aborted kernels also go on signaling their peers.
// - A non-blocking communicator is in progress until it has been polled often enough. Enqueued work
//   reaches the stream only then, so an event recorded too early misses it.
// - Mismatched sizes, and using a communicator while it is in progress, after it was finalized, or
//   on a second stream, print to stderr and return an error. NCCL may hang or continue.
// - A message between two devices fails unless each can access the other's memory, because NCCL
//   before 2.23 reads and writes it in place among the threads of a process.
// - Only one thread at a time may use a communicator. Its state is not synchronized, so TSan
//   detects violations.

#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>

namespace cuda_on_cpu {

struct NcclWorld {
  std::uint64_t seed = 1;                        ///< seeds delays, polls and the order of arrival
  std::chrono::microseconds longest_delay{100};  ///< before a group starts, and before a copy
  /// Whether peers see an abort as ncclRemoteError. Otherwise they keep waiting. NCCL may do
  /// either.
  bool tells_peers = false;
  /// Whether a captured send, even an aborted one, writes into the buffer of a captured receive
  /// that was aborted before. NCCL can do so unless NCCL_GRAPH_REGISTER is 0. It is a data race
  /// unless the test orders the ranks.
  bool writes_late = false;
  int fails_at_launch = 0;  ///< the k-th group from now, over all ranks, fails to launch; 0: none
  /// Whether ncclCommAbort() waits for the peers as ncclCommDestroy() does. NCCL's does so within a
  /// node if it has no cuMem host memory, as in a container with Docker's defaults.
  bool abort_waits_for_peers = false;
  /// If it is set, each rank's stream calls it when a sum of so many elements begins.
  std::function<void(std::size_t count)> before_sum = nullptr;
};

/// The emulator's settings. Change them only while no communicator exists.
NcclWorld& nccl_world();

/// With true, aborts hang before doing anything, as they may while another kernel occupies the
/// device. With false, hanging aborts are released. It may be called from any thread.
void hang_aborts(bool hang);

/// Restores the default settings on scope exit.
struct WorldScope {
  WorldScope() = default;
  ~WorldScope() {
    hang_aborts(false);
    nccl_world() = {};
  }
  WorldScope(const WorldScope&) = delete;
  WorldScope& operator=(const WorldScope&) = delete;
};

/// Communicators that were neither destroyed nor aborted.
int nccl_communicators();

/// The connections that ncclSend() has made so far, counting each direction of each pair of ranks.
/// NCCL takes device memory for each.
int nccl_connections();

/// The channels of those connections, each of which has buffers of its own.
int nccl_connected_channels();

}  // namespace cuda_on_cpu
