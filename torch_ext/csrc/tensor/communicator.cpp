// SPDX-License-Identifier: MIT
// Implements Pending, Exchange and Communicator of byzccl_torch.hpp. They check tensors, keep them
// alive while a reduction is in flight, and pass their pointers to the core library.

#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/path/path.hpp"
#include "csrc/recovery/members.hpp"
#include "csrc/recovery/survival.hpp"
#include "csrc/recovery/survivors.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/tensor/blocking_reduction.hpp"
#include "torch_ext/csrc/tensor/observed_reduction.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {

/// One reduction and the tensors that it may touch until it is done.
struct Pending::InFlight {
  InFlight(at::Device where, std::weak_ptr<byzccl::Communicator> whose,
           std::shared_ptr<std::mutex> turns, std::shared_ptr<const recovery::Members> among)
      : device(where), core(std::move(whose)), turn(std::move(turns)), members(std::move(among)) {}

  at::Device device;
  std::weak_ptr<byzccl::Communicator> core;
  std::shared_ptr<std::mutex> turn;  ///< the communicator's mutex: guards tensors, serializes calls
  std::shared_ptr<const recovery::Members> members;
  std::vector<at::Tensor> tensors = {};
  std::optional<byzccl::Pending> pending = {};
  std::unique_ptr<ObservedReduction> observed = {};  ///< null outside of a verified step

  ~InFlight();

  /// Orders the next call of the core on torch's current stream.
  void follow_stream() const {
    if (device.is_cpu()) return;
    CUstream_st* const stream = cuda_part(device).current_stream(device);
    if (const auto communicator = core.lock()) communicator->use_stream(stream);
  }

  void show_operands(const at::Tensor& input, const at::Tensor& result) const {
    if (observed) observed->add(input, result);
  }

  /// For a caller who learns without wait() that the reduction has ended.
  void show_end() const {
    if (!observed) return;
    observed->end(*pending);
    if (device.is_cpu()) return;
    const std::lock_guard lock(*turn);
    for (const at::Tensor& tensor : tensors) cuda_part(device).record_current_stream(tensor);
  }

  /// Waits, and returns the tensors that were kept for the reduction.
  std::vector<at::Tensor> wait_for_tensors() {
    CUstream_st* const stream =
        device.is_cpu() ? nullptr : cuda_part(device).current_stream(device);
    end([&] { pending->wait(stream); });
    if (observed) observed->end(*pending);
    return take_tensors();
  }

  /// Waits and releases the tensors. On a CUDA device their memory is reused only after the
  /// reduction.
  void wait() {
    const std::vector<at::Tensor> done = wait_for_tensors();
    if (device.is_cpu()) return;
    for (const at::Tensor& tensor : done) cuda_part(device).record_current_stream(tensor);
  }

  Report await_result() {
    Report report = end([&] { return recovery::await_result(*pending); });
    wait();
    return members->for_callers(std::move(report));
  }

  /// Returns look(). After an error it releases the tensors unless they are still in use, and
  /// translates the suspects to the numbers that callers know.
  template <class Look>
  auto end(const Look& look) -> decltype(look()) {
    try {
      return look();
    } catch (const TransportError& error) {
      if (!pending->in_use()) take_tensors();
      throw members->for_callers(error);
    } catch (...) {
      if (!pending->in_use()) take_tensors();
      throw;
    }
  }

  /// If several threads wait for one reduction, only one of them gets the tensors.
  std::vector<at::Tensor> take_tensors() {
    const std::lock_guard lock(*turn);
    return std::exchange(tensors, {});
  }

  void* keep(at::Tensor tensor) {
    tensors.push_back(std::move(tensor));
    return tensors.back().data_ptr();
  }
  const void* keep(std::optional<at::Tensor> tensor) {
    return tensor ? keep(std::move(*tensor)) : nullptr;
  }
};

namespace {

/// Leaks tensors that a device may still access, so that their memory is never reused.
void leak_tensors(std::vector<at::Tensor> tensors) {
  static std::mutex mutex;
  static auto& kept = *new std::vector<std::vector<at::Tensor>>;
  const std::lock_guard lock(mutex);
  kept.push_back(std::move(tensors));
}

}  // namespace

Pending::InFlight::~InFlight() {
  if (pending && pending->in_use()) leak_tensors(std::move(tensors));
}

void Pending::wait() { flight_->wait(); }
void Pending::wait_without_recording() { flight_->wait_for_tensors(); }
Report Pending::await_result() { return flight_->await_result(); }
bool Pending::wait_for(std::chrono::milliseconds time) const {
  return flight_->pending->wait_for(time);
}
bool Pending::done() const {
  if (!flight_->pending->done()) return false;
  flight_->show_end();
  return true;
}
Report Pending::report() {
  try {
    Report report = flight_->pending->report();
    flight_->show_end();
    return flight_->members->for_callers(std::move(report));
  } catch (const TransportError& error) {
    throw flight_->members->for_callers(error);
  }
}

// A planned communicator never continues without a rank, so the ranks need no translation.
std::vector<Report> Pending::take_replay_reports() {
  return flight_->pending->take_replay_reports();
}

at::Tensor Pending::discard_flag() const {
  auto& core = flight_->pending;
  const auto flag = std::const_pointer_cast<std::int32_t>(core ? core->discard_flag() : nullptr);
  if (!flag) return {};
  const at::Device device = flight_->device;
  return at::from_blob(
      flag.get(), {}, [flag](void*) {}, at::dtype(at::kInt).device(device), device);
}

void Pending::prefetch_reports(const std::vector<Pending>& reductions) {
  std::vector<byzccl::Pending> cores;
  for (const Pending& each : reductions) {
    if (const auto& core = each.flight_->pending) cores.push_back(*core);
  }
  byzccl::Pending::prefetch_reports(cores);
}

namespace {

/// Bumps the version counter, because autograd does not see the library's write to `tensor`.
void mark_written(const at::Tensor& tensor) {
  if (!tensor.is_inference()) tensor.unsafeGetTensorImpl()->bump_version();
}

void check_with_previous(const at::Tensor& tensor, const std::optional<at::Tensor>& previous,
                         at::Device device) {
  check_flat(tensor, "tensor", device);
  if (!previous) return;
  check_flat(*previous, "previous", device);
  BYZCCL_CHECK(previous->scalar_type() == tensor.scalar_type(),
               "previous must have the tensor's dtype");
  BYZCCL_CHECK(previous->numel() == tensor.numel(),
               "previous must have as many elements as tensor, ", "got ", previous->numel(),
               " and ", tensor.numel());
}

bool is_widened(const at::Tensor& in, const at::Tensor& out) {
  return out.scalar_type() == at::kFloat &&
         (in.scalar_type() == at::kHalf || in.scalar_type() == at::kBFloat16);
}

/// Implements Communicator::refuse(). The caller must hold the communicator's mutex.
void refuse_call(byzccl::Communicator& core, std::string_view mistake) noexcept {
  try {
    core.begin(Rule::parse("mean")).refuse(mistake);
  } catch (const std::exception&) {  // an exchange is open, so the error is not a separate call
  }
}

}  // namespace

void Exchange::add(at::Tensor tensor, std::optional<at::Tensor> previous) {
  add_with_callback(std::move(tensor), std::move(previous), nullptr);
}

void Exchange::add_with_callback(at::Tensor tensor, std::optional<at::Tensor> previous,
                                 OnResult on_result) {
  const std::lock_guard lock(*flight_->turn);
  try {
    check_with_previous(tensor, previous, flight_->device);
    flight_->follow_stream();
  } catch (const InvalidArgument& error) {
    core_.refuse(error.what());
    throw;
  }
  mark_written(tensor);
  const std::int64_t d = tensor.numel();
  const DType dtype = dtype_of(tensor.scalar_type());
  flight_->show_operands(tensor, tensor);
  void* const x = flight_->keep(std::move(tensor));
  core_.add_with_callback(x, d, dtype, flight_->keep(std::move(previous)), std::move(on_result));
}

void Exchange::refuse(const std::string& mistake) {
  const std::lock_guard lock(*flight_->turn);
  core_.refuse(mistake);
}

Pending Exchange::finish() {
  const std::lock_guard lock(*flight_->turn);
  follow_torch_threads();
  flight_->follow_stream();
  flight_->pending = core_.finish();
  return Pending(flight_);
}

Communicator::Communicator(std::shared_ptr<Transport> transport, CommunicatorOptions options,
                           at::Device device)
    : device_(device),
      options_(std::move(options)),
      rank_(transport->rank()),
      size_(transport->size()),
      members_(std::make_shared<const recovery::Members>(recovery::Members::all(size_))),
      transport_(transport) {
  const c10::DeviceGuard guard(device);
  core_ = std::make_shared<byzccl::Communicator>(std::move(transport), options_);
}

Communicator::~Communicator() {
  if (survival_) survival_->end();
}

std::shared_ptr<byzccl::Communicator> Communicator::core() const {
  const std::lock_guard lock(core_mutex_);
  return core_;
}

std::shared_ptr<const recovery::Members> Communicator::members() const {
  const std::lock_guard lock(*turn_);
  return members_;
}

std::vector<int> Communicator::left() const { return members()->ranks; }
std::vector<int> Communicator::lost() const { return members()->lost(); }

void Communicator::go_on(recovery::Members left, std::shared_ptr<Transport> transport,
                         std::int64_t first_step) {
  const c10::DeviceGuard guard(device_);
  const auto members = std::make_shared<const recovery::Members>(std::move(left));
  CommunicatorOptions options = options_;
  options.first_step = first_step;
  options.job_ranks = JobRanks(options_.job_ranks).of_each(members->ranks);
  auto core = std::make_shared<byzccl::Communicator>(transport, options);
  const std::scoped_lock lock(*turn_, core_mutex_);
  members_ = members;
  transport_ = transport;
  core_.swap(core);  // the old core is destroyed after the lock is released
}

void Communicator::forgo_plans() {
  if (!std::exchange(options_.prefers_plans, false) || device_.is_cpu()) return;
  const c10::DeviceGuard guard(device_);
  const std::scoped_lock lock(*turn_, core_mutex_);
  const std::shared_ptr<Transport> transport = transport_.lock();
  CommunicatorOptions options = options_;
  options.first_step += core_->calls();
  core_.reset();  // A transport serves one communicator at a time.
  core_ = std::make_shared<byzccl::Communicator>(transport, options);
}

at::Tensor Communicator::empty_like(const at::Tensor& tensor) const {
  dtype_of(tensor.scalar_type());  // throws for an unsupported dtype
  const std::shared_ptr<void> memory = core()->allocate(tensor.nbytes());
  return at::from_blob(
      memory.get(), tensor.sizes(), [memory](void*) {},
      at::TensorOptions().dtype(tensor.scalar_type()).device(device_), device_);
}

void Communicator::check_complete() const {
  BYZCCL_CHECK(members_->are_all(),
               "ranks were lost: there is all_reduce, and no other collective");
}

template <class F>
void Communicator::check(F&& checks) {
  try {
    checks();
  } catch (const InvalidArgument& error) {
    refuse_call(*core_, error.what());
    throw;
  }
}

/// Drops finished reductions. They complete in call order, so all that precede a finished one have
/// ended too, except those whose tensors a device may still access.
void Communicator::drop_ended() {
  const auto ended = std::find_if(flights_.rbegin(), flights_.rend(), [](const auto& flight) {
    return flight->pending && !flight->pending->in_use();
  });
  flights_.erase(std::remove_if(flights_.begin(), ended.base(),
                                [](const auto& flight) {
                                  return !flight->pending || !flight->pending->in_use();
                                }),
                 ended.base());
}

std::shared_ptr<Pending::InFlight> Communicator::launch(ReductionKind kind, const Ballot& ballot) {
  follow_torch_threads();
  const auto flight = std::make_shared<Pending::InFlight>(device_, core_, turn_, members_);
  flight->follow_stream();
  flight->observed =
      ObservedReduction::begin({kind, *core_, options_, transport_, device_, ballot.checks_result});
  drop_ended();
  return flights_.emplace_back(flight);
}

void Communicator::refuse(std::string_view mistake) noexcept {
  const std::lock_guard lock(*turn_);
  refuse_call(*core_, mistake);
}

Pending Communicator::all_reduce(at::Tensor tensor, const Rule& rule,
                                 std::optional<at::Tensor> previous, const Ballot& ballot) {
  if (!survival_) return all_reduce_once(std::move(tensor), rule, std::move(previous), ballot);
  {
    const std::lock_guard lock(*turn_);
    check([&] { check_surviving_call(rule, previous.has_value()); });
  }
  return reduce_whole(*this, rule, {std::move(tensor)}, ballot);
}

Pending Communicator::all_reduce_once(at::Tensor tensor, const Rule& rule,
                                      std::optional<at::Tensor> previous, const Ballot& ballot) {
  const std::lock_guard lock(*turn_);
  check([&] { check_with_previous(tensor, previous, device_); });
  mark_written(tensor);
  const std::int64_t d = tensor.numel();
  const DType dtype = dtype_of(tensor.scalar_type());
  auto flight = launch(ReductionKind::kAllReduce, ballot);
  flight->show_operands(tensor, tensor);
  void* const x = flight->keep(std::move(tensor));
  const void* const v = flight->keep(std::move(previous));
  flight->pending = core_->all_reduce(x, d, dtype, rule, v, members_->for_core(ballot));
  return Pending(std::move(flight));
}

Pending Communicator::reduce(at::Tensor tensor, const Rule& rule, int root) {
  const std::lock_guard lock(*turn_);
  check([&] {
    check_complete();
    check_flat(tensor, "tensor", device_);
  });
  mark_written(tensor);
  const std::int64_t d = tensor.numel();
  const DType dtype = dtype_of(tensor.scalar_type());
  auto flight = launch(ReductionKind::kReduce);
  flight->show_operands(tensor, root == rank_ ? tensor : at::Tensor());
  flight->pending = core_->reduce(flight->keep(std::move(tensor)), d, dtype, rule, root);
  return Pending(std::move(flight));
}

Pending Communicator::reduce_scatter(at::Tensor out, at::Tensor in, const Rule& rule,
                                     const Ballot& ballot) {
  const std::lock_guard lock(*turn_);
  check([&] {
    check_complete();
    check_flat(in, "in", device_);
    check_flat(out, "out", device_);
    BYZCCL_CHECK(out.scalar_type() == in.scalar_type() || is_widened(in, out),
                 "out and in must have the same dtype, or out float32 and in 16 bits");
    BYZCCL_CHECK(out.numel() * size() == in.numel(), "in must have n times the elements of out, ",
                 "got ", in.numel(), " and ", out.numel(), " with n = ", size());
  });
  const std::int64_t d = in.numel();
  mark_written(out);
  if (ballot.discards_input) mark_written(in);
  // `sketched` adds in flight, so its messages need the type of the result.
  if (is_widened(in, out) && core_->algorithm() == Algorithm::kSketched) in = in.to(at::kFloat);
  const DType dtype = dtype_of(in.scalar_type());
  const bool widens = is_widened(in, out);
  auto flight = launch(ReductionKind::kReduceScatter, ballot);
  // The verifier compares the operands of all ranks, of which only some may be narrow.
  if (flight->observed) flight->show_operands(widens ? in.to(at::kFloat) : in, out);
  const void* from = flight->keep(std::move(in));
  void* to = flight->keep(std::move(out));
  flight->pending =
      widens ? core_->reduce_scatter_to_float(from, static_cast<float*>(to), d, dtype, rule, ballot)
             : core_->reduce_scatter(from, to, d, dtype, rule, ballot);
  return Pending(std::move(flight));
}

Exchange Communicator::begin(const Rule& rule, const Ballot& ballot) {
  const std::lock_guard lock(*turn_);
  auto flight = launch(ReductionKind::kAllReduce, ballot);
  return {std::move(flight), core_->begin(rule, members_->for_core(ballot))};
}

}  // namespace byzccl::torch
