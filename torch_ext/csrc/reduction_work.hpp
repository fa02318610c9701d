// SPDX-License-Identifier: MIT
// The c10d::Work of a robust reduction.

#pragma once

#include <ATen/core/ivalue.h>

#include <cstdint>
#include <exception>
#include <torch/csrc/distributed/c10d/Work.hpp>
#include <vector>

namespace byzccl::torch {

/// wait() throws the library's own errors. The future has them in the form of for_torch().
class ReductionWork final : public c10d::Work {
 public:
  /// @param title    in torch's profiler
  /// @param results  the value of the future
  /// @param number   counts the reductions of the group
  ReductionWork(int rank, c10d::OpType type, const char* title,
                const std::vector<at::Tensor>& inputs, std::vector<at::Tensor> results,
                std::uint64_t number);

  /// Completes the Work. Call it once. On a CUDA device the results must be ready in the order of
  /// this thread's current stream.
  void end(const std::exception_ptr& error) noexcept;

  /// Unlike isCompleted(), this is already true while the callbacks of the future run.
  bool has_ended() const { return future_->completed(); }
  /// Whether the reduction reads or writes the storage of `tensor`.
  bool uses(const at::Tensor& tensor) const;

  void synchronize() override { future_->wait(); }
  std::vector<at::Tensor> result() override { return results_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future_; }
  std::uint64_t getSequencenumber() const override { return number_; }

 private:
  std::vector<const c10::StorageImpl*> storages_;  // only compared, so no input is kept alive
  const std::vector<at::Tensor> results_;
  const std::uint64_t number_;
  const c10::intrusive_ptr<c10::ivalue::Future> future_;
};

}  // namespace byzccl::torch
