// SPDX-License-Identifier: MIT
// The communicator for tensors: checks them, keeps them alive, passes pointers on.

#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <optional>
#include <utility>
#include <vector>

#include "byzccl_torch.hpp"
#include "in_flight.hpp"
#include "members.hpp"
#include "on_cuda.hpp"
#include "rows.hpp"
#include "survival.hpp"
#include "surviving_rule.hpp"
#include "whole_exchange.hpp"

namespace byzccl::torch {

namespace {

/// The library writes to `tensor` behind autograd's back.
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

}  // namespace

void Exchange::add(at::Tensor tensor, std::optional<at::Tensor> previous) {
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
  void* const x = flight_->keep(std::move(tensor));
  core_.add(x, d, dtype, flight_->keep(std::move(previous)));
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
      members_(std::make_shared<const Members>(Members::all(size_))) {
  const c10::DeviceGuard guard(device);
  core_ = std::make_shared<byzccl::Communicator>(std::move(transport), options_);
}

Communicator::~Communicator() {
  if (survival_) survival_->end();
}

std::shared_ptr<byzccl::Communicator> Communicator::core() const {
  const std::lock_guard lock(*turn_);
  return core_;
}

std::shared_ptr<const Members> Communicator::members() const {
  const std::lock_guard lock(*turn_);
  return members_;
}

std::vector<int> Communicator::left() const { return members()->ranks; }
std::vector<int> Communicator::lost() const { return members()->lost(); }

void Communicator::go_on(Members left, std::shared_ptr<Transport> transport,
                         std::int64_t first_step) {
  const c10::DeviceGuard guard(device_);
  const auto members = std::make_shared<const Members>(std::move(left));
  CommunicatorOptions options = options_;
  options.first_step = first_step;
  if (options_.warn) {
    options.warn = [warn = options_.warn, members](const std::string& text) {
      warn(members->for_callers(text));
    };
  }
  auto core = std::make_shared<byzccl::Communicator>(std::move(transport), options);
  const std::lock_guard lock(*turn_);
  members_ = members;
  core_.swap(core);  // the old one ends without the lock
}

at::Tensor Communicator::empty_like(const at::Tensor& tensor) const {
  dtype_of(tensor.scalar_type());  // refuses others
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
    refuse(error.what());
    throw;
  }
}

/// Work is done in the order of the calls: when one is, so are all before it, but for what a device
/// would not let go of.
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

std::shared_ptr<Pending::InFlight> Communicator::launch() {
  follow_torch_threads();
  const auto flight = std::make_shared<Pending::InFlight>(device_, core_, turn_, members_);
  check([&] { flight->follow_stream(); });  // first: a graph's capture is no time to look at events
  drop_ended();
  return flights_.emplace_back(flight);
}

void Communicator::refuse(std::string_view mistake) noexcept {
  try {
    core_->begin(Rule::parse("mean")).refuse(mistake);
  } catch (const std::exception&) {  // an exchange is open: the mistake is not a call of its own
  }
}

Pending Communicator::all_reduce(at::Tensor tensor, const Rule& rule,
                                 std::optional<at::Tensor> previous, const Ballot& ballot) {
  if (!survival_) return all_reduce_once(std::move(tensor), rule, std::move(previous), ballot);
  {
    const std::lock_guard lock(*turn_);
    check([&] {
      check_surviving_rule(rule);
      BYZCCL_CHECK(!previous, "after survive(), all_reduce goes without previous");
    });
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
  auto flight = launch();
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
  auto flight = launch();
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
    BYZCCL_CHECK(out.scalar_type() == in.scalar_type(), "out and in must have the same dtype");
    BYZCCL_CHECK(out.numel() * size() == in.numel(), "in must have n times the elements of out, ",
                 "got ", in.numel(), " and ", out.numel(), " with n = ", size());
  });
  const std::int64_t d = in.numel();
  mark_written(out);
  const DType dtype = dtype_of(in.scalar_type());
  auto flight = launch();
  const void* from = flight->keep(std::move(in));
  void* to = flight->keep(std::move(out));
  flight->pending = core_->reduce_scatter(from, to, d, dtype, rule, ballot);
  return Pending(std::move(flight));
}

Exchange Communicator::begin(const Rule& rule, const Ballot& ballot) {
  const std::lock_guard lock(*turn_);
  auto flight = launch();
  return {std::move(flight), core_->begin(rule, members_->for_core(ballot))};
}

}  // namespace byzccl::torch
