// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/c10d_observer.hpp"

#include <ATen/core/LegacyTypeDispatch.h>
#include <c10/core/StreamGuard.h>
#include <dlfcn.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <string_view>
#include <utility>

#include "torch_ext/csrc/backend/robust_backend.hpp"
#include "torch_ext/csrc/common/backward_errors.hpp"
#include "torch_ext/csrc/common/completion_stream.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"
#include "torch_ext/csrc/verify/c10d_call.hpp"
#include "torch_ext/csrc/verify/message_numbers.hpp"

namespace byzccl::torch::verify {
namespace {

using Check = CollectiveChecks::Check;

/// What a backend does inside of a collective is a part of that call.
thread_local bool is_in_collective = false;
/// The number of the Work or batch that NCCL has given the current send or receive, or -1.
thread_local std::int64_t batch_number = -1;

/// The groups of one split may share their name.
std::uint64_t key_of_group(const std::string& name, c10d::Backend& backend, bool is_nccl) {
  std::uint64_t key = hash_of(std::hash<std::string>()(name), is_nccl);
  const auto options = backend.getBackendOptions();
  if (!options) return key;
  for (const std::uint64_t rank : options->global_ranks_in_group) key = hash_of(key, rank);
  return key;
}

/// Inside a group of NCCL calls, a collective returns before it is launched. Torch has no function
/// that tells this, but exports its thread-local count of open groups.
void check_launches_at_once() {
  static void* const library = dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD);
  const void* const count = dlsym(library, "_ZN4c10d16ProcessGroupNCCL23ncclActiveGroupCounter_E");
  BYZCCL_CHECK(count != nullptr, "this torch does not show when it launches NCCL's calls");
  BYZCCL_CHECK(*static_cast<const std::uint64_t*>(count) == 0,
               "it is in a coalescing region with a device");
}

/// The backend that carries a call. Others than Gloo and NCCL may compute or complete differently.
class Carrier {
 public:
  /// @throws InvalidArgument
  Carrier(c10d::ProcessGroup& group, at::DeviceType device)
      : owner_(without_debug_wrapper(group.getBackend(device))), backend_(owner_.get()) {
    if (auto* const robust = dynamic_cast<RobustBackend*>(backend_)) {
      backend_ = robust->idle_inner(device);
      BYZCCL_CHECK(backend_ != nullptr, "it is queued behind a robust sum");
    }
    is_nccl2_ = backend_->getBackendName() == "nccl2";
    is_nccl_ = is_nccl2_ || backend_->getBackendName() == "nccl";
    BYZCCL_CHECK(is_nccl_ || next_gloo_tag(*backend_), "its backend is neither Gloo nor NCCL");
    first_number_ = number();
  }

  bool is_nccl() const { return is_nccl_; }
  /// This is torch 2.16's NCCL backend. It launches each collective at once, returns a Work also
  /// for a synchronous one, and does not record the wait for one that it knows to be complete.
  bool is_nccl2() const { return is_nccl2_; }
  const std::string& name() const { return backend_->getGroupUid(); }
  std::uint64_t key() const { return key_of_group(owner_->getGroupUid(), *backend_, is_nccl_); }
  /// The number of the next collective, which is the same on all ranks.
  std::uint64_t number() const {
    return is_nccl_ ? backend_->getSequenceNumberForGroup() : *next_gloo_tag(*backend_);
  }
  /// Gloo's sequence numbers count all calls, and its tags only the collectives.
  std::int64_t gloo_messages() const {
    return static_cast<std::int64_t>(backend_->getSequenceNumberForGroup() - number());
  }
  bool has_got_call() const { return number() != first_number_; }

 private:
  c10::intrusive_ptr<c10d::Backend> owner_;
  c10d::Backend* backend_;
  bool is_nccl_ = false, is_nccl2_ = false;
  std::uint64_t first_number_ = 0;
};

c10::intrusive_ptr<c10::ivalue::Future> future_of(c10d::Work& work) {
  try {
    return work.getFuture();
  } catch (const std::exception&) {
    return {};
  }
}

/// Reads the results of an NCCL call without having seen its wait. Returns whether it could.
bool read_after_future(const Check& check) {
  const auto future = check->completion().future;
  if (!future || !future->hasValue() || check->was_written() || is_capturing(check->device())) {
    return false;
  }
  // A future orders streams only on the devices of its tensors.
  if (bytes_of(tensors_in(future->value())) == 0) return false;
  future->wait();
  check->read_results();
  return true;
}

/// DDP waits for futures, and a fused optimizer may then change its buckets without any operator.
void read_after_backward(const Check& check) {
  if (!is_in_backward()) return;
  const auto read = [check] {
    const bool is_dropped = check->is_work_dropped();
    const Completion completion = check->completion();
    if (is_dropped && (completion.records_waits || completion.is_bucket)) read_after_future(check);
    if (completion.kind == Completion::kFuture && completion.future &&
        completion.future->completed()) {
      check->read_results(/*wait=*/true);
    }
  };
  at_end_of_backward([read] { at_end_of_backward(read); });  // It follows DDP's own callback.
}

/// For a callback that uses its future, torch selects the device of the thread that completed it.
/// That is device 0 in Gloo's threads, and selecting it would create a context there.
void read_in_callback(const Check& check, c10::ivalue::Future& future) {
  const auto read = [weak = std::weak_ptr(check),
                     stream = completion_stream(check->device())](c10::ivalue::Future& /*done*/) {
    const c10::OptionalStreamGuard guard(stream);  // It also covers the check's destructor.
    if (const Check alive = weak.lock()) alive->read_results(/*wait=*/true);
  };
  future.addCallback(read, /*uses_future=*/false);
}

void follow_work(const Check& check, const C10dCall& call, const Carrier& carrier,
                 const c10::intrusive_ptr<c10d::Work>& work) {
  if (!carrier.has_got_call()) check->skip("its backend has a rule");
  if (!work) return check->read_results();
  const bool is_on_this_stream = carrier.is_nccl2() && !call.is_async();
  const auto future = is_on_this_stream ? nullptr : future_of(*work);
  if (carrier.is_nccl() && !is_on_this_stream) {
    const auto number = static_cast<std::int64_t>(carrier.number());
    check->expect({Completion::kStream, future, carrier.name(), number, work, call.only_copies(),
                   !carrier.is_nccl2(), !call.only_copies() && is_in_backward()});
    read_after_backward(check);
  } else if (future) {
    check->expect({Completion::kFuture, future});
    read_in_callback(check, *future);
    read_after_backward(check);
  } else if (call.is_async()) {
    BYZCCL_CHECK(!call.has_input_lists(), "its backend does not show when it is complete");
    check->expect({.kind = Completion::kCopy, .work = work});
  } else {
    const at::DisableRecordFunctionGuard callbacks;
    const at::AutoDispatchBelowADInplaceOrView versions;
    work->wait();  // The caller is about to do the same.
    check->read_results();
  }
}

/// A receive over Gloo has no future, and a second wait() would hang. But its wait() ends by
/// calling a function for the profiler, on the waiting thread.
void read_in_wait(const Check& check, c10d::Work& work) {
  struct Subclass : c10d::Work {
    using Work::exception_;
    using Work::recordFunctionEndCallback_;
  };
  std::function<void()>& at_end = work.*&Subclass::recordFunctionEndCallback_;
  const std::exception_ptr* const error = &(work.*&Subclass::exception_);
  at_end = [error, profilers = std::move(at_end), weak = std::weak_ptr(check)] {
    if (profilers) profilers();
    if (const Check alive = weak.lock())
      *error ? alive->close("it has failed") : alive->read_results();
  };
}

/// It never waits, because the peer may send only after this rank has gone on.
void follow_message(const Check& check, const C10dCall& call, const Carrier& carrier,
                    const c10::intrusive_ptr<c10d::Work>& work) {
  if (batch_number >= 0 && !carrier.is_nccl2()) {
    note_backend_count(call, check->device(), batch_number);
  }
  const bool is_gloo = !carrier.is_nccl() && work && work->retrieveOpType() == c10d::OpType::RECV;
  if (call.sends() || (is_gloo && work->isCompleted())) {
    check->read_results();
  } else if (is_gloo) {
    check->expect({Completion::kOwn});
    read_in_wait(check, *work);
  } else if (batch_number >= 0 && !carrier.is_nccl2()) {
    check->expect({.kind = Completion::kBatch, .group = carrier.name(), .number = batch_number});
  } else {
    check->expect({Completion::kUse});
  }
}

std::vector<Transfer> transfers_of(const C10dCall& call, const Carrier& carrier,
                                   at::Device device) {
  if (call.is_message()) {
    BYZCCL_CHECK(carrier.is_nccl() || device.is_cpu(), "its backend does not support its device");
    if (!carrier.is_nccl()) note_backend_count(call, device, carrier.gloo_messages());
    return {call.message(number_of_message(call, device))};
  }
  if (carrier.is_nccl() && !carrier.is_nccl2()) check_launches_at_once();
  BYZCCL_CHECK(!carrier.is_nccl() || !call.has_lists_by_rank(),
               "its lists of tensors are not supported");
  return call.transfers(carrier.key(), carrier.number());
}

/// NCCL ignores tags.
LinkEnd link_end_of(const C10dCall& call, at::Device device) {
  const auto backend = without_debug_wrapper(call.group()->getBackend(device.type()));
  return call.link_end(key_of_group(backend->getGroupUid(), *backend, device.is_cuda()),
                       /*has_tags=*/device.is_cpu());
}

void add_to_steps(const Check& check, const std::optional<LinkEnd>& end, bool is_from_start,
                  const std::vector<Transfer>& transfers, const Steps& steps) {
  bool is_wanted = false;
  for (const auto& step : steps) {
    if (end || step->only_records_messages) {
      step->collectives.follow(check);
      is_wanted |= end && step->messages && step->messages->add(*end, check, is_from_start);
    } else {
      step->collectives.add(check,
                            transfers.empty() ? CollectiveRecord() : transfers.front().record);
      is_wanted = true;
    }
  }
  if (!is_wanted) check->skip(kNotInSample);
}

void note_sum(const C10dCall& call, const Steps& steps) {
  if (call.name() != "all_reduce" || is_in_backward()) return;
  for (const at::Tensor& result : call.written()) {
    for (const auto& step : steps) step->summed.add(result, call.group()->getGroupName());
  }
}

AfterFunction begin_collective(Call operands, const Steps& steps) {
  const Tensors tensors = tensors_in(operands.operands);
  // A subclass calls the operator again with its plain tensors.
  const auto is_data = [](const at::Tensor& x) {
    return !x.key_set().has_any(c10::python_ks) && (x.is_cpu() || x.is_cuda());
  };
  if (tensors.empty() || !std::ranges::all_of(tensors, is_data)) return nullptr;
  const at::Device device = tensors.front().device();
  const C10dCall call(std::move(operands));
  const Check check = std::make_shared<CollectiveCheck>(call.name(), device);
  check->will_write(call.written());
  std::optional<Carrier> carrier;
  std::optional<LinkEnd> end;
  std::vector<Transfer> transfers;
  try {
    if (call.is_message()) end = link_end_of(call, device);
    BYZCCL_CHECK(!is_capturing(device), "a CUDA graph was captured");
    transfers = transfers_of(call, carrier.emplace(*call.group(), device.type()), device);
  } catch (const std::exception& error) {
    check->skip(reason_of(error));
  }
  for (const auto& step : steps) step->collectives.note_operands(check, tensors);
  add_to_steps(check, end, end && is_counted_from_start(call, device), transfers, steps);
  for (Transfer& transfer : transfers) check->add(std::move(transfer), steps.front()->pinned);
  batch_number = -1;
  is_in_collective = true;
  return [=](c10::ArrayRef<c10::IValue> outputs, bool has_thrown) {
    is_in_collective = false;
    try {
      if (has_thrown || !carrier || outputs.empty()) return check->close("it has failed");
      if (carrier->has_got_call()) note_sum(call, steps);
      const auto follow = call.is_message() ? follow_message : follow_work;
      follow(check, call, *carrier, outputs.back().toCustomClass<c10d::Work>());
    } catch (const std::exception& error) {
      check->close(reason_of(error));
    }
  };
}

/// What torch's NCCL backends tell the profiler about a call, or about a Work::wait().
struct NcclRecord {
  /// After a list of tensors, if there is one, the inputs are: a pair of the number and whether the
  /// call is point-to-point, a pair that begins with the group, a rank, and the name.
  static std::optional<NcclRecord> of(const at::RecordFunction& function) {
    if (std::string_view(function.name()) != at::kParamCommsCallName) return std::nullopt;
    c10::ArrayRef<const c10::IValue> inputs = function.inputs();
    if (!inputs.empty() && inputs[0].isTensorList()) inputs = inputs.slice(1);
    if (inputs.size() < 4 || !inputs[0].isTuple() || !inputs[1].isTuple() || !inputs[3].isString())
      return std::nullopt;
    const auto& sequence = inputs[0].toTupleRef().elements();
    return NcclRecord{inputs[1].toTupleRef().elements()[0].toStringRef(), sequence[0].toInt(),
                      sequence[1].toBool(), inputs[3].toStringRef() == "wait"};
  }

  std::string group;
  std::int64_t number;
  bool is_message, is_wait;
};

void read_after_wait(const NcclRecord& wait, CollectiveChecks& checks) {
  const Completion::Kind kind = wait.is_message ? Completion::kBatch : Completion::kStream;
  const std::vector<Check> awaited = checks.find(kind, wait.group, wait.number);
  for (const Check& check : awaited) {
    // With torch 2.16, a send has the number of the collective before it.
    const Completion completion = check->completion();
    if (completion.future && !completion.records_waits) completion.future->wait();
    check->read_results();
  }
  if (awaited.empty() || wait.is_message) return;
  // A group's asynchronous calls share a stream, so a program may wait only for the last.
  for (const Check& check : checks.poll()) {
    const Completion earlier = check->completion();
    if (earlier.kind == Completion::kStream && earlier.records_waits &&
        earlier.group == wait.group && earlier.number < wait.number) {
      read_after_future(check);
    }
  }
}

/// Whether an operator needs the elements of its operands, and not only their shapes.
bool needs_elements(const Call& call, c10::DispatchKey backend) {
  return call.name() == "aten::copy_" || call.name() == "aten::cat" ||
         (call.name().starts_with("aten::") && computes(call.op, backend));
}

Tensors written_operands(const Call& call) {
  c10::Stack written;
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    if (call.writes(i)) written.push_back(call.operands[i]);
  }
  return tensors_in(written);
}

/// Handles an operator that has a result of an open call among its operands.
AfterFunction observe_use(const Call& call, const Check& check) {
  const Completion completion = check->completion();
  const auto backend = check->device().is_cpu() ? c10::DispatchKey::CPU : c10::DispatchKey::CUDA;
  if (completion.kind == Completion::kUse && needs_elements(call, backend)) {
    check->read_results();
    return nullptr;
  }
  const bool writes = check->writes_to(written_operands(call));
  const bool reads = call.op.schema().is_mutable() || computes(call.op, backend);
  bool is_lost =
      writes && completion.kind != Completion::kUnknown && completion.kind != Completion::kFuture;
  const bool waits = call.name() == "_c10d_functional::wait_tensor";
  if (completion.kind == Completion::kStream &&
      (waits || writes || (reads && !completion.keeps_input))) {
    if (waits && completion.records_waits) return nullptr;
    // After an unseen wait, a kernel may have changed the result without any operator.
    const bool is_in_time =
        completion.records_waits || waits || (completion.is_bucket && is_in_backward());
    is_lost = !is_in_time || !read_after_future(check);
  }
  const bool may_be_wait = (writes && call.name() == "aten::copy_") || waits;
  if (completion.kind == Completion::kCopy && may_be_wait && !check->was_written()) {
    const bool is_last = check->is_last_result(call.operands.front().toTensor());
    return [check, is_last](c10::ArrayRef<c10::IValue> /*outputs*/, bool has_thrown) {
      if (has_thrown) return check->close("it has failed");
      is_last ? check->read_results() : check->expect(check->completion());
    };
  }
  if (is_lost) check->close("its result may have changed before it could be read");
  return nullptr;
}

}  // namespace

AfterFunction observe_collectives(const at::RecordFunction& function,
                                  const std::optional<Call>& call, const Steps& steps) {
  const std::optional<NcclRecord> record = NcclRecord::of(function);
  if (is_in_collective) {
    if (record && record->is_message) batch_number = record->number;
    return nullptr;
  }
  std::vector<Check> open;
  for (const auto& step : steps)
    std::ranges::move(step->collectives.poll(), std::back_inserter(open));
  const std::string_view name = function.name();
  if (record && record->is_wait) {
    return [wait = *record, steps](c10::ArrayRef<c10::IValue> /*outputs*/, bool has_thrown) {
      if (has_thrown) return;
      for (const auto& step : steps) read_after_wait(wait, step->collectives);
    };
  }
  const bool communicates =
      (name.starts_with("c10d::") || name.starts_with("symm_mem::")) && !name.contains("barrier");
  if (!call || (!communicates && open.empty())) return nullptr;
  if (communicates) return begin_collective(*call, steps);
  if (name == "aten::record_stream") return nullptr;  // Its schema says that it writes.
  const Tensors tensors = tensors_in(call->operands);
  AfterFunction after_copy;
  for (const Check& check : open) {
    if (!check->writes_to(tensors)) continue;
    if (AfterFunction finish = observe_use(*call, check)) after_copy = std::move(finish);
  }
  return after_copy;
}

}  // namespace byzccl::torch::verify
