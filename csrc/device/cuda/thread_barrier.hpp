// SPDX-License-Identifier: MIT
// A barrier on the host for those ranks of a group that are threads of this process.
//
// With peer access between the devices of one process, a call such as cudaMalloc() may wait for the
// kernels of all of them. If a faster rank has already launched a kernel that waits for the caller,
// neither ends. No rank may therefore launch one until all of its process have made such calls.

#pragma once

#include <array>
#include <chrono>
#include <cstdint>
#include <span>

namespace byzccl::cuda {

/// One rank's side of the barrier. A rank whose object is gone is no longer waited for.
class ThreadBarrier {
 public:
  /// It is random, so that a name from another process is not found in this one.
  using Name = std::array<std::uint32_t, 4>;

  ThreadBarrier();
  ~ThreadBarrier();
  ThreadBarrier(const ThreadBarrier&) = delete;
  ThreadBarrier& operator=(const ThreadBarrier&) = delete;

  const Name& name() const { return name_; }

  /// Waits until those of `ranks` that are in this process have called it equally often. It returns
  /// after `limit` in any case, and leaves it to the caller's next message to find a missing rank.
  void pass(std::span<const Name> ranks, std::chrono::milliseconds limit);

 private:
  Name name_{};
};

}  // namespace byzccl::cuda
