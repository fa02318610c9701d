// SPDX-License-Identifier: MIT
// Batches of messages that start together, as one NCCL group on the communication stream.

#pragma once

#include <chrono>
#include <cstddef>
#include <memory>
#include <vector>

#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/transport/nccl/channels.hpp"
#include "csrc/transport/nccl/comm.hpp"
#include "csrc/transport/nccl/graph_staging.hpp"

namespace byzccl::nccl {

/// The state that the parts of one rank's transport share. The streams outlive the communicator.
struct Link {
  std::shared_ptr<cuda::StreamPair> streams;
  std::shared_ptr<Ending> ending;               ///< aborts the communicator and drains the streams
  std::chrono::milliseconds timeout;            ///< for connecting to a peer
  std::unique_ptr<GraphStaging> graph_staging;  ///< outlives the communicator
  std::unique_ptr<Comm> comm;
  ChannelLimits channels;
  /// A split with this stride is a subgroup's. It carries only summaries, so it gets one channel.
  int subgroup_stride = 0;
  /// The number in `comm` of the communicator for device memory among all ranks. It is 0 unless
  /// headers travel over NCCL too.
  int of_all = 0;
  /// Successive communicators share it, so that one rank can replace its communicator alone.
  std::shared_ptr<FusedReducer> fused;

  /// @throws PeerError as Comm::poll() and StreamPair::poll_interrupt(), or if a kernel has found
  /// messages incomplete; WrongResultError if a kernel has found a result harmful
  void poll() const;
};

/// A copy to the host once a message has arrived.
struct HostCopy {
  void* host = nullptr;
  const void* device = nullptr;
  std::size_t bytes = 0;
};

struct Batch {
  std::vector<Transfer> messages;
  std::vector<HostCopy> host_copies;
  bool launched = false;
  bool held = false;  ///< the compute stream already waits for `done`
  cuda::Event done;   ///< recorded at launch, after all messages and copies
};

class Batches {
 public:
  /// @param number  as Comm::split() returns it
  Batches(std::shared_ptr<Link> link, int number) : link_(std::move(link)), number_(number) {}

  /// Opens a batch. Nothing is sent until end(). @throws InvalidArgument inside a batch
  void start();
  /// @throws NcclError, PeerError, InvalidArgument outside a batch
  void end();
  /// Adds `message` to the open batch, or launches it alone if none is open. `host_copy` may be
  /// empty.
  std::shared_ptr<Batch> add(const Transfer& message, const HostCopy& host_copy = {});

 private:
  void launch(Batch& batch);

  const std::shared_ptr<Link> link_;
  const int number_;
  std::shared_ptr<Batch> open_;
};

}  // namespace byzccl::nccl
