// SPDX-License-Identifier: MIT
// Implements ReductionWork and ReductionQueue.

#include "torch_ext/csrc/backend/reduction_queue.hpp"

#include "csrc/path/path.hpp"

#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/jit_type.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <string>
#include <utility>

#include "csrc/path/resolve.hpp"
#include "torch_ext/csrc/common/backward_errors.hpp"
#include "torch_ext/csrc/common/completion_stream.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/refusal.hpp"

namespace byzccl::torch {
namespace {

/// The devices for a future. Unless it knows its device, a CUDA result could be read too early.
std::vector<at::Device> devices_of(const std::vector<at::Tensor>& tensors) {
  const at::Device device = tensors.front().device();
  return device.is_cpu() ? std::vector<at::Device>{} : std::vector{device};
}

}  // namespace

ReductionWork::ReductionWork(int rank, c10d::OpType type, const char* title,
                             const std::vector<at::Tensor>& inputs, std::vector<at::Tensor> results,
                             std::uint64_t number)
    : Work(rank, type, title, inputs),
      results_(std::move(results)),
      number_(number),
      future_(c10::make_intrusive<c10::ivalue::Future>(
          c10::ListType::create(c10::TensorType::get()), devices_of(results_))) {
  for (const auto* tensors : {&inputs, &results_}) {
    for (const at::Tensor& tensor : *tensors) {
      if (tensor.has_storage()) storages_.push_back(tensor.storage().unsafeGetStorageImpl());
      if (tensor.is_cuda()) unawaited_.push_back(tensor);
    }
  }
}

ReductionWork::~ReductionWork() {
  if (!stream_) return;
  try {
    const c10::impl::VirtualGuardImpl of_device(stream_->device_type());
    for (const at::Tensor& tensor : unawaited_)
      of_device.recordDataPtrOnStream(tensor.storage().data_ptr(), *stream_);
  } catch (const std::exception&) {  // The memory is not from torch's allocator.
  }
}

bool ReductionWork::wait(std::chrono::milliseconds timeout) {
  const bool has_completed = Work::wait(timeout);
  std::vector<at::Tensor> released;  // last to go, because dropping a tensor may take the GIL
  const std::lock_guard lock(mutex_);
  released.swap(unawaited_);
  return has_completed;
}

bool ReductionWork::uses(const at::Tensor& tensor) const {
  return tensor.has_storage() && std::count(storages_.begin(), storages_.end(),
                                            tensor.storage().unsafeGetStorageImpl()) > 0;
}

void ReductionWork::wait_until_enqueued() {
  if (results_.front().is_cpu()) return;
  std::unique_lock lock(mutex_);
  cv_.wait(lock, [&] { return completed_; });
}

/// As in torch's own Works, the future completes first, so it is always complete after wait().
void ReductionWork::end(const std::exception_ptr& error) noexcept {
  try {
    if (const at::Device device = results_.front().device(); device.is_cuda())
      stream_ = c10::impl::VirtualGuardImpl(device.type()).getStream(device);
    if (error) {
      future_->setError(for_torch(error));
    } else {
      future_->markCompleted(c10::IValue(results_));
    }
  } catch (...) {  // a callback of the future has thrown
  }
  finish(error);
}

namespace {

/// Cancels a rendezvous. It is not an Error, because meet() treats those as errors of the store.
struct IsOver {};

/// How long a group that is being destroyed waits for the ranks of its first reduction.
constexpr std::chrono::seconds kRendezvousTime{3};

}  // namespace

ReductionQueue::ReductionQueue(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                               int global_rank, CommunicatorOptions options, at::Device device)
    : device_(device),
      stream_(completion_stream(device)),
      options_(std::move(options)),
      meeting_options_{.store = store,
                       .rank = rank,
                       .size = size,
                       .timeout = options_.timeout,
                       .device = c10::DeviceTypeName(device.type(), true),
                       .interrupt =
                           [this] {
                             if (Clock::now() >= rendezvous_ends_.load()) throw IsOver();
                           },
                       .ranks_per_voter = options_.ranks_per_voter,
                       .global_rank = global_rank,
                       .job_ranks = options_.job_ranks},
      thread_(std::make_unique<InOrder<Task>>(
          [this](Task task) { run_queued(std::move(task)); },
          [this] { return std::make_shared<c10::OptionalStreamGuard>(stream_); })) {}

ReductionQueue::~ReductionQueue() {
  rendezvous_ends_ = std::min(rendezvous_ends_.load(), Clock::now() + kRendezvousTime);
  if (getpid() == maker_) return;
  // A forked process lacks the threads that these would wait for, so it leaks them.
  // NOLINTBEGIN(bugprone-unused-return-value,bugprone-unhandled-exception-at-new)
  (void)thread_.release();
  (void)communicator_.release();
  (void)new std::shared_ptr(std::move(transport_));
  // NOLINTEND(bugprone-unused-return-value,bugprone-unhandled-exception-at-new)
}

void ReductionQueue::push(Reduction reduction, c10::intrusive_ptr<ReductionWork> work,
                          std::chrono::milliseconds timeout, bool is_in_nccl_group) {
  if (getpid() != maker_) {
    throw Error(concat("the process group was made in process ", maker_, " and is used in ",
                       getpid(), ", which was forked from it: there, make one of its own"));
  }
  Task task{std::move(reduction), std::move(work), timeout, {}};
  if (!device_.is_cpu()) {
    const c10::impl::VirtualGuardImpl of_device(device_.type());
    task.ready.emplace(device_.type()).record(of_device.getStream(device_));
  }
  std::unique_lock one_at_a_time(pushing_);
  if (!is_in_nccl_group && runs_here()) {
    const c10::OptionalStreamGuard guard(stream_);
    return run_and_complete(task);
  }
  BYZCCL_CHECK(!is_capturing(device_),
               "a CUDA graph can capture a sum only with the option planned, outside a coalescing "
               "region, and after the same sum has run once");
  const c10::intrusive_ptr<ReductionWork> pushed = task.work;
  {
    const std::lock_guard lock(mutex_);
    pending_.push_back(pushed);
    thread_->push(std::move(task));
    if (std::this_thread::get_id() != thread_id_) return;
  }
  // The caller is the callback of an earlier sum. It holds the queue's thread, and may wait for
  // this sum, as those of PowerSGD do.
  one_at_a_time.unlock();
  const c10::OptionalStreamGuard guard(stream_);
  while (!pushed->has_ended()) thread_->take_next();
}

/// Whether the calling thread launches the reduction. The queue's thread is idle in that case.
bool ReductionQueue::runs_here() {
  const std::lock_guard lock(mutex_);
  const bool is_idle = pending_.empty() || pending_.back()->has_ended();
  return is_idle && launches_from_caller_;
}

std::vector<c10::intrusive_ptr<ReductionWork>> ReductionQueue::pending() {
  std::vector<c10::intrusive_ptr<ReductionWork>> works;
  if (getpid() != maker_) return works;
  const std::lock_guard lock(mutex_);
  if (std::this_thread::get_id() == thread_id_) return works;
  for (const auto& work : pending_) {
    if (!work->has_ended()) works.push_back(work);
  }
  return works;
}

void ReductionQueue::abort(std::string_view reason) noexcept {
  rendezvous_ends_ = Clock::now();
  const std::lock_guard lock(mutex_);
  if (!aborted_) aborted_ = reason;
  if (communicator_) communicator_->abort(reason);
}

void ReductionQueue::run_queued(Task task) noexcept {
  {
    const std::lock_guard lock(mutex_);
    thread_id_ = std::this_thread::get_id();
  }
  run_and_complete(task);
  const std::lock_guard lock(mutex_);
  std::erase(pending_, task.work);
}

void ReductionQueue::run_and_complete(const Task& task) noexcept {
  std::exception_ptr error;
  try {
    run(task);
  } catch (const TransportError&) {
    failure_ = error = std::current_exception();
  } catch (...) {
    error = std::current_exception();
  }
  task.work->end(error);
}

void ReductionQueue::run(const Task& task) {
  // Bypass autograd, because this thread is not in inference mode even if the caller is.
  const at::AutoDispatchBelowADInplaceOrView without_autograd;
  if (task.ready) {
    const c10::impl::VirtualGuardImpl of_device(device_.type());
    task.ready->block(of_device.getStream(device_));
  }
  Communicator& communicator = this->communicator(task.timeout);
  BegunReduction begun =
      refuse_on_error(communicator, [&] { return task.reduction(communicator); });
  begun.pending.wait_without_recording();  // The Work protects the caller's tensors.
  begun.finish();
}

Communicator& ReductionQueue::communicator(std::chrono::milliseconds timeout) {
  if (failure_) std::rethrow_exception(failure_);
  if (communicator_ && timeout == options_.timeout) return *communicator_;
  if (uses_plans_) {  // The other ranks and CUDA graphs rely on its plans.
    if (!std::exchange(has_warned_, true)) {
      give_warning(options_,
                   {"timeout-kept",
                    concat("with planned=True, robust sums keep the timeout of the first one, ",
                           options_.timeout.count(), " ms")});
    }
    return *communicator_;
  }
  options_.timeout = meeting_options_.timeout = timeout;
  try {
    if (!transport_) connect();
    replace_communicator();
    return *communicator_;
  } catch (const IsOver&) {
    const Error error("the process group ended before all its ranks had met for a robust sum");
    failure_ = std::make_exception_ptr(error);
    // Nobody may be left to wait for the sum.
    give_warning(options_, {"group-ended", error.what()});
  } catch (const std::exception&) {
    failure_ = std::current_exception();
  }
  std::rethrow_exception(failure_);
}

void ReductionQueue::connect() {
  MeetingResult met = meet(meeting_options_);
  options_.ranks_per_voter = met.ranks_per_voter;
  transport_ = transport_of(std::move(met), meeting_options_.store, device_, options_);
}

/// A communicator's timeout is fixed, so a different timeout needs a new communicator over the same
/// connections. This sends no message, and the other ranks need not replace theirs.
void ReductionQueue::replace_communicator() {
  if (communicator_ && !device_.is_cpu()) {  // earlier reductions may still run on the device
    const c10::impl::VirtualGuardImpl of_device(device_.type());
    of_device.synchronizeStream(of_device.getStream(device_));
  }
  std::unique_ptr<Communicator> old;
  {
    const std::lock_guard lock(mutex_);
    if (communicator_ && aborted_) return;
    old.swap(communicator_);
  }
  if (old) options_.first_step += old->calls();
  old.reset();  // A transport serves one communicator at a time.
  auto made = std::make_unique<Communicator>(transport_, options_, device_);
  const Path path = resolve(made->options(), {made->size(), device_.is_cuda()});
  uses_plans_ = path.uses_plans;
  const std::lock_guard lock(mutex_);
  launches_from_caller_ = path.executor == ExecutorKind::kPlanned;
  communicator_ = std::move(made);
  if (aborted_) communicator_->abort(*aborted_);
}

}  // namespace byzccl::torch
