// SPDX-License-Identifier: MIT
// One step of a Reducer, and the stream of the thread that completes it.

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
  /// Nothing: gradients travel as they are. @throws InvalidArgument for other types than float16
  /// and bfloat16
  explicit Compression(std::optional<at::ScalarType> type) : type_(type) {
    BYZCCL_CHECK(!type || type == at::kHalf || type == at::kBFloat16,
                 "gradients can be compressed to float16 or bfloat16, not to ",
                 c10::toString(*type));
  }

  /// The tensor to send: a copy of `gradient` in fewer bits, or itself if it has no more.
  at::Tensor compress(const at::Tensor& gradient) const {
    if (!type_ || gradient.itemsize() <= c10::elementSize(*type_)) return gradient;
    const at::NoGradGuard no_grad;
    return gradient.to(*type_);
  }

 private:
  const std::optional<at::ScalarType> type_;
};

/// `sent`, which compress() made of `gradient`, holds the aggregate now: it becomes the gradient.
inline void decompress(const at::Tensor& sent, const at::Tensor& gradient) {
  if (sent.is_same(gradient)) return;
  const at::NoGradGuard no_grad;
  gradient.copy_(sent);
}

/// Parameters whose gradients the Reducer hands over.
std::int64_t count_managed(const c10d::Reducer& reducer);

struct ReducerStep {
  struct PendingBucket {
    c10::intrusive_ptr<c10::ivalue::Future> done;
    at::Tensor buffer;
    std::optional<PreviousOutputs::Room> room;  ///< where the rule needs its previous output
    at::Tensor sent;   ///< what is exchanged: the buffer, or a copy of it in fewer bits
    at::Tensor given;  ///< a copy of that, where the exchange outlives a loss
  };

  Rule rule;
  Ballot ballot;
  std::vector<PendingBucket> buckets;
  std::int64_t parameters = 0;  ///< handed over so far
  bool keeps_output = false;    ///< the rule needs its previous output
  bool participates = true;     ///< the rule sees this rank's gradient
  std::optional<Exchange> exchange;
  std::optional<Pending> pending;
  WatchedStep watched;

  std::optional<c10::Event> retained;  ///< on a device: behind the newest of the copies

  std::exception_ptr failure;   ///< of the reduction: all buckets end with it
  std::exception_ptr tampered;  ///< what the tamper threw: the reduction goes on

  /// Copies what the bucket sends, for reduce_again(). On the stream of the backward pass.
  void retain(PendingBucket& bucket);
  /// Calls of the communicator that each try of the step makes.
  int calls() const { return watched.measuring ? 2 : 1; }
  /// Reduces copies of the same gradients, among the ranks that are left. It measures them again,
  /// too: for ranks that were a step behind this is the first try.
  void reduce_again(Communicator& communicator);
  /// For all that is exchanged.
  void wait();
  /// The buckets get what was exchanged.
  void decompress() const;
  /// For the next step, where the rule needs them.
  void keep_outputs(PreviousOutputs& outputs) const;
  /// Gives the Reducer its buckets, or the failure.
  void end();
};

/// The calling thread, which completes steps, is on a stream of its own for as long as the result
/// lives: a future of a CUDA device takes along the order of that thread's stream, and the default
/// stream would hold back what the program still has to do on it. Null for the CPU.
std::shared_ptr<void> own_stream(at::Device device);

}  // namespace byzccl::torch
