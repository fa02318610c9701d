// SPDX-License-Identifier: MIT
// One step of a Reducer.

#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Event.h>

#include <cstdint>
#include <exception>
#include <memory>
#include <optional>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/ddp/previous_outputs.hpp"
#include "torch_ext/csrc/ddp/watched_step.hpp"

namespace byzccl::torch {

struct ReducerStep {
  struct PendingBucket {
    c10::intrusive_ptr<c10::ivalue::Future> done;
    at::Tensor buffer;
    std::optional<PreviousOutputs::Room> room;  ///< set if the rule needs its previous output
    at::Tensor sent;   ///< the exchanged tensor: the buffer or its compressed copy
    at::Tensor given;  ///< a copy of `sent`, kept to retry after a rank is lost

    /// Sets `sent`: a copy of the buffer in `type` if that is narrower, or else the buffer itself.
    void compress(std::optional<at::ScalarType> type);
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

  /// Runs `part` of the step. Its error becomes the failure, unless there is one already.
  template <class Part>
  void attempt(const Part& part) {
    try {
      part();
    } catch (const std::exception&) {
      if (!failure) failure = std::current_exception();
    }
  }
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
  /// Completes the remaining futures with their buffers, or with the failure.
  void end();
};

}  // namespace byzccl::torch
