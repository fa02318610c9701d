// SPDX-License-Identifier: MIT
// One rank's side of the fused reductions, which run as one kernel on each rank.

#pragma once

#include <chrono>
#include <cstddef>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "csrc/device/cuda/open_vectors.hpp"
#include "csrc/device/cuda/peer_memory.hpp"
#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/device/fused.hpp"
#include "kernels/fused/launch_fused.hpp"

namespace byzccl::cuda {

/// Owns the memory through which the kernels of all ranks communicate. All ranks must make the same
/// calls in the same order. A missing rank is detected by the events of PeerKernels::record_end(),
/// after which no rank's FusedRank is usable. Not thread-safe.
class FusedRank final : public FusedReducer {
 public:
  FusedRank(int rank, int ranks, std::chrono::milliseconds limit,
            std::shared_ptr<StreamPair> streams);
  ~FusedRank() override;
  FusedRank(const FusedRank&) = delete;
  FusedRank& operator=(const FusedRank&) = delete;

  void set_limit(std::chrono::milliseconds limit) override { limit_ = limit; }
  std::string self_test(const Gather& gather) override;
  std::string self_test_over_nvlink(const Gather& gather) override;
  std::string prepare(const FusedVector& vector, const Gather& gather) override;
  void check_plan(const kernels::PlanCheck& check, bool is_deferred) override;
  FusedDecision all_reduce(const FusedVector& vector, const rules::BudgetCall* budget) override;
  std::shared_ptr<void> measure(const FusedVector& vector, double* total) override;
  void combine(const FusedVector& vector, std::shared_ptr<void> kept,
               const rules::Decision& decision) override;

 private:
  /// The arguments of a kernel call, and the tables that they point into.
  struct Call;

  /// The work of the first self_test(). It is defined in fused_self_test.cpp.
  std::string run_self_test(const Gather& gather);
  /// Returns this rank's failure in the self-test, or "".
  std::string reduce_pattern(const Gather& gather);

  /// The work of prepare().
  std::string make_room(const FusedVector& vector, const Gather& gather);
  /// Enqueues the deferred check as a kernel of its own, if there is one.
  void launch_check();
  /// Sets up `bytes` of shared memory, and spare room within `most`. Returns why that is
  /// impossible, or "" on success.
  std::string share(std::size_t bytes, std::size_t most, const Gather& gather);
  /// The bytes that follow the flags and counters in each rank's memory. Under `sharded`, they hold
  /// the rank's vector unless it is small.
  std::size_t room() const;
  /// [ranks] As kernels::FusedCall::control.
  std::vector<void*> control() const;
  /// @param place  the offset of the vectors after the flags and counters, in bytes
  Call call_for(const FusedVector& vector, kernels::FusedShape shape, std::size_t place,
                std::shared_ptr<void> memory = nullptr) const;
  void copy_in(const FusedVector& vector, const Call& call) const;
  /// Fetches the columns of all narrow vectors, and widens them into the rows that `call` keeps.
  void bring_narrow(const FusedVector& vector, DType narrow, const Call& call);
  /// As measure(), for a narrow vector under `ring`.
  void measure_kept_rows(const FusedVector& vector, const Call& call, double* total) const;
  void copy_out(const FusedVector& vector, const Call& call) const;
  void enqueue_whole(const FusedVector& vector, Call& call);
  std::shared_ptr<void> copy(const void* from, std::size_t bytes) const;

  const int rank_;
  const int ranks_;
  std::chrono::milliseconds limit_;  // the timeout of one wait for peers
  const std::shared_ptr<StreamPair> streams_;
  const std::shared_ptr<PeerKernels> signals_;
  OpenVectors vectors_;
  PeerMemory memory_;
  std::vector<PeerMemory> outgrown_;           // earlier memory that CUDA graphs may still use
  std::optional<std::string> tested_;          // the result of self_test()
  std::optional<std::string> missing_nvlink_;  // the result of find_missing_nvlink()
  int most_blocks_ = kernels::kFusedBlocks;    // so many blocks fit on the device of every rank
  std::size_t refused_ = 0;                    // the size that could not be shared; 0: none so far
  std::string refusal_;                        // the reason for that failure
  kernels::PlanCheck deferred_;  // the check for the next kernel; without memory: none
  bool second_ = false;          // whether the latest output uses the second half of room()
};

}  // namespace byzccl::cuda
