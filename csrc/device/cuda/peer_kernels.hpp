// SPDX-License-Identifier: MIT
// Signals between the host and the fused kernels, which wait for other ranks.

#pragma once

#include <cuda_runtime_api.h>

#include <atomic>
#include <memory>
#include <optional>
#include <string>
#include <utility>

namespace byzccl::cuda {

class StreamEvent;

/// Controls the kernels that wait for other ranks on the streams of one communicator. This object
/// must outlive all of them.
class PeerKernels : public std::enable_shared_from_this<PeerKernels> {
 public:
  struct MissingRank {
    int rank = -1;  ///< the rank that did not arrive; -1: unknown
    std::string text;
  };

  PeerKernels();
  ~PeerKernels();
  PeerKernels(const PeerKernels&) = delete;
  PeerKernels& operator=(const PeerKernels&) = delete;

  /// Aborts the kernels on all ranks. Thread-safe.
  void abort() noexcept;
  /// The kernels exit when this word is not 0.
  unsigned* abort_word() const { return abort_; }

  /// Sets the memory in which kernels record faults. Call it on the thread that calls record_end().
  void set_control(std::shared_ptr<const void> control) { control_ = std::move(control); }
  /// A word in device memory that is not 0 once a kernel has failed; null if none can have run.
  const unsigned* fault_word() const;
  /// Records an event after all work now on `stream`. If one of the kernels has failed by then, the
  /// event is never reached and fault() is set.
  std::shared_ptr<const StreamEvent> record_end(cudaStream_t stream);
  /// Sets fault() from a copy of *fault_word() that is not 0. Thread-safe.
  void note_fault(unsigned word) { fault_ = word; }
  /// The rank that a failed kernel was waiting for, if a kernel has failed. Thread-safe.
  std::optional<MissingRank> fault(int own_rank) const;

 private:
  class End;

  unsigned* const abort_;
  std::shared_ptr<const void> control_;
  std::atomic<unsigned> fault_{0};  // as kernels::Fault; 0: none
};

}  // namespace byzccl::cuda
