// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/ddp/reducer_step.hpp"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/where.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include "torch_ext/csrc/common/backward_errors.hpp"

namespace byzccl::torch {

void ReducerStep::PendingBucket::compress(std::optional<at::ScalarType> type) {
  const at::NoGradGuard no_grad;
  sent = type && buffer.itemsize() > c10::elementSize(*type) ? buffer.to(*type) : buffer;
}

void ReducerStep::retain(PendingBucket& bucket) {
  bucket.given = bucket.sent.clone();
  const at::Device device = bucket.given.device();
  if (device.is_cpu()) return;
  if (!retained) retained.emplace(device.type());
  retained->record(c10::impl::VirtualGuardImpl(device.type()).getStream(device));
}

void ReducerStep::reduce_again(Communicator& communicator) {
  watched.measured.reset();
  if (retained) {  // this thread has a stream of its own
    const at::Device device = communicator.device();
    retained->block(c10::impl::VirtualGuardImpl(device.type()).getStream(device));
  }
  std::exception_ptr error;
  try {
    Exchange retry = communicator.begin(rule, ballot);
    for (PendingBucket& bucket : buckets) {
      bucket.sent = bucket.given.clone();  // the failed exchange may still use the old tensor
      retry.add(bucket.sent, bucket.room ? bucket.room->previous() : std::nullopt);
    }
    pending = retry.finish();
  } catch (const std::exception&) {
    error = std::current_exception();
  }
  watched.finish(communicator, ballot);
  if (error) std::rethrow_exception(error);
}

void ReducerStep::wait() {
  pending->wait();
  if (watched.measured) watched.measured->wait();
}

void ReducerStep::decompress() const {
  const at::NoGradGuard no_grad;
  for (const PendingBucket& bucket : buckets) {
    if (!bucket.sent.is_same(bucket.buffer)) bucket.buffer.copy_(bucket.sent);
  }
}

void ReducerStep::keep_outputs(PreviousOutputs& outputs) const {
  for (const PendingBucket& bucket : buckets) {
    if (bucket.room) outputs.keep(bucket.buffer, *bucket.room);
  }
}

void ReducerStep::keep_outputs_unless_nan(PreviousOutputs& outputs) const {
  const at::NoGradGuard no_grad;
  for (const PendingBucket& bucket : buckets) {
    if (!bucket.room) continue;
    at::Tensor kept = bucket.room->flat;
    at::where_out(kept, bucket.sent.isnan().all(), kept, bucket.sent);
    outputs.keep(kept, *bucket.room);
  }
}

void ReducerStep::end() {
  for (PendingBucket& bucket : buckets) {
    if (bucket.done->completed()) continue;
    if (failure) {
      bucket.done->setErrorIfNeeded(for_torch(failure));
    } else {
      bucket.done->markCompleted(bucket.buffer);
    }
  }
}

}  // namespace byzccl::torch
