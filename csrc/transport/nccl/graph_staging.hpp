// SPDX-License-Identifier: MIT
// Keeps the buffers of captured calls away from NCCL.
//
// NCCL registers the buffers of a captured call unless NCCL_GRAPH_REGISTER is 0, and peers and
// network cards then write them directly. An abort does not stop that, so a late rank could
// overwrite the NaN of a failed call, or write beyond it. NCCL therefore gets a block from a
// stream-ordered pool, which it cannot map into peers. Sends are staged as well, because a sender
// with a mapped buffer expects its receiver to have one too.

#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/transport/nccl/comm.hpp"

namespace byzccl::nccl {

/// All graphs share the block, because their calls never overlap.
class GraphStaging {
 public:
  explicit GraphStaging(std::shared_ptr<cuda::StreamPair> streams) : streams_(std::move(streams)) {}
  ~GraphStaging();
  GraphStaging(const GraphStaging&) = delete;
  GraphStaging& operator=(const GraphStaging&) = delete;

  /// Calls `launch` with the buffers that NCCL may use in place of `buffers`, and enqueues the
  /// copies before and after it on `stream`. Buffers that overlap still do so, which keeps a
  /// collective in place.
  template <class Launch>
  void run(std::span<const Transfer> buffers, cudaStream_t stream, const Launch& launch) {
    if (!is_needed(stream)) return launch(buffers);
    const std::vector<Transfer> staged = place(buffers);
    copy(buffers, staged, true, stream);
    launch(staged);
    copy(buffers, staged, false, stream);
  }

 private:
  bool is_needed(cudaStream_t stream) const;
  std::vector<Transfer> place(std::span<const Transfer> buffers);
  std::byte* reserve(std::size_t bytes);
  static void copy(std::span<const Transfer> buffers, std::span<const Transfer> staged, bool sends,
                   cudaStream_t stream);

  const std::shared_ptr<cuda::StreamPair> streams_;
  std::vector<std::shared_ptr<void>> blocks_;  // Earlier graphs still use the outgrown ones.
  std::size_t capacity_ = 0;                   // The last block has this many bytes.
};

}  // namespace byzccl::nccl
