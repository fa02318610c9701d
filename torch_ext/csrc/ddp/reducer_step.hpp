// SPDX-License-Identifier: MIT
// One step of a Reducer.

#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/core/grad_mode.h>
#include <c10/core/Event.h>

#include <byzccl/error.hpp>
#include <cstdint>
#include <exception>
#include <memory>
#include <optional>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/ddp/previous_outputs.hpp"
#include "torch_ext/csrc/ddp/watched_step.hpp"

namespace byzccl::torch {

class Compression {
 public:
  /// With nullopt, gradients are sent unchanged.
  /// @throws InvalidArgument for types other than float16 and bfloat16
  explicit Compression(std::optional<at::ScalarType> type) : type_(type) {
    BYZCCL_CHECK(!type || type == at::kHalf || type == at::kBFloat16,
                 "gradients can be compressed to float16 or bfloat16, not to ",
                 c10::toString(*type));
  }

  /// Returns the tensor to send: a narrower copy of `gradient`, or itself if it is narrow enough.
  at::Tensor compress(const at::Tensor& gradient) const {
    if (!type_ || gradient.itemsize() <= c10::elementSize(*type_)) return gradient;
    const at::NoGradGuard no_grad;
    return gradient.to(*type_);
  }

 private:
  const std::optional<at::ScalarType> type_;
};

/// Copies the aggregate from `sent`, which compress() returned, back to `gradient`.
inline void decompress(const at::Tensor& sent, const at::Tensor& gradient) {
  if (sent.is_same(gradient)) return;
  const at::NoGradGuard no_grad;
  gradient.copy_(sent);
}

/// Counts the parameters whose gradients the Reducer passes to the hook.
std::int64_t count_managed(const c10d::Reducer& reducer);

struct ReducerStep {
  struct PendingBucket {
    c10::intrusive_ptr<c10::ivalue::Future> done;
    at::Tensor buffer;
    std::optional<PreviousOutputs::Room> room;  ///< set if the rule needs its previous output
    at::Tensor sent;   ///< the exchanged tensor: the buffer or its compressed copy
    at::Tensor given;  ///< a copy of `sent`, kept to retry after a rank is lost
  };

  Rule rule;
  Ballot ballot;
  std::vector<PendingBucket> buckets;
  std::int64_t parameters = 0;  ///< the number passed to the hook so far
  bool keeps_output = false;    ///< the rule needs its previous output
  bool participates = true;     ///< the rule sees this rank's gradient
  bool is_captured = false;     ///< a CUDA graph captures the step
  std::optional<Exchange> exchange;
  std::optional<Pending> pending;
  WatchedStep watched;

  std::optional<c10::Event> retained;  ///< on a device: recorded after the last retain()

  std::exception_ptr failure;   ///< the reduction's error, which fails all buckets
  std::exception_ptr tampered;  ///< the exception of `tamper`; the reduction continues

  /// Copies the bucket's input for reduce_again(), on the stream of the backward pass.
  void retain(PendingBucket& bucket);
  /// The number of communicator calls in each attempt at the step.
  int calls() const { return watched.measuring ? 2 : 1; }
  /// Repeats the reduction among the surviving ranks, with copies of the same gradients. It also
  /// repeats the measurement, because this is the first attempt for ranks that were a step behind.
  void reduce_again(Communicator& communicator);
  /// Waits for the reduction and for the measurement, if there is one.
  void wait();
  /// Copies the aggregates back to the buckets' buffers.
  void decompress() const;
  /// Stores the outputs for the next step, if the rule needs them.
  void keep_outputs(PreviousOutputs& outputs) const;
  /// Like keep_outputs(), without the report: the device skips a bucket that is all NaN, as the
  /// result of a failed step is.
  void keep_outputs_unless_nan(PreviousOutputs& outputs) const;
  /// Completes the buckets' futures with their buffers, or with the failure.
  void end();
};

}  // namespace byzccl::torch
