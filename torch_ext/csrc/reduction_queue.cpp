// SPDX-License-Identifier: MIT
#include "reduction_queue.hpp"

#include <ATen/core/LegacyTypeDispatch.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <byzccl/error.hpp>
#include <string>
#include <utility>

#include "on_cuda.hpp"
#include "reducer_step.hpp"
#include "told.hpp"

namespace byzccl::torch {
namespace {

/// Ends a meeting. Not an Error, because the meeting takes those for errors of the store.
struct IsOver {};

}  // namespace

ReductionQueue::ReductionQueue(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                               int global_rank, CommunicatorOptions options, at::Device device)
    : device_(device),
      options_(std::move(options)),
      party_{.store = store,
             .rank = rank,
             .size = size,
             .timeout = options_.timeout,
             .device = c10::DeviceTypeName(device.type(), true),
             .interrupt =
                 [this] {
                   if (is_over_) throw IsOver();
                 },
             .global_rank = global_rank},
      thread_(
          std::make_unique<InOrder<Task>>([this](Task task) { run_and_complete(std::move(task)); },
                                          [device] { return own_stream(device); })) {}

ReductionQueue::~ReductionQueue() {
  is_over_ = true;
  if (getpid() == maker_) return;
  (void)thread_.release();
  (void)communicator_.release();
}

void ReductionQueue::push(std::unique_ptr<Reduction> reduction,
                          c10::intrusive_ptr<ReductionWork> work) {
  if (getpid() != maker_) {
    throw Error(concat("the process group was made in process ", maker_, " and is used in ",
                       getpid(), ", which was forked from it: there, make one of its own"));
  }
  Task task{std::move(reduction), std::move(work), {}};
  if (!device_.is_cpu()) {
    current_stream(device_);  // throws if a graph captures it
    const c10::impl::VirtualGuardImpl of_device(device_.type());
    task.ready.emplace(device_.type()).record(of_device.getStream(device_));
  }
  thread_->push(std::move(task));
}

void ReductionQueue::abort(std::string_view reason) noexcept {
  is_over_ = true;
  const std::lock_guard lock(mutex_);
  if (!aborted_) aborted_ = reason;
  if (communicator_) communicator_->abort(reason);
}

void ReductionQueue::run_and_complete(Task task) noexcept {
  std::exception_ptr error;
  try {
    run(task);
  } catch (...) {
    error = std::current_exception();
  }
  task.work->end(error);
}

void ReductionQueue::run(const Task& task) {
  // This thread is not in inference mode, even if the caller is.
  const at::AutoDispatchBelowADInplaceOrView without_autograd;
  if (task.ready) {
    const c10::impl::VirtualGuardImpl of_device(device_.type());
    task.ready->block(of_device.getStream(device_));
  }
  Communicator& communicator = this->communicator();
  Pending pending = told(communicator, [&] { return task.reduction->begin(communicator); });
  pending.wait();
  task.reduction->finish();
}

Communicator& ReductionQueue::communicator() {
  if (failure_) std::rethrow_exception(failure_);
  if (communicator_) return *communicator_;
  try {
    std::unique_ptr<Communicator> made = make_communicator(party_, options_, device_);
    const std::lock_guard lock(mutex_);
    communicator_ = std::move(made);
    if (aborted_) communicator_->abort(*aborted_);
    return *communicator_;
  } catch (const IsOver&) {
    failure_ = std::make_exception_ptr(
        Error("the process group ended before all its ranks had met for a robust sum"));
  } catch (const std::exception&) {
    failure_ = std::current_exception();
  }
  std::rethrow_exception(failure_);
}

}  // namespace byzccl::torch
