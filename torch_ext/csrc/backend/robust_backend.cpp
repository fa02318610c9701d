// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/backend/robust_backend.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <map>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>

#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"

namespace byzccl::torch {
namespace {

using std::chrono::milliseconds;
using Options = c10d::Backend::Options;
using c10d::OpType;

/// 24.8 days: the longest timeout that clocks and sockets accept.
constexpr milliseconds kLongest{(std::int64_t{1} << 31) - 1};

// Names of collectives in BackendOptions.
constexpr std::string_view kAllReduce = "all_reduce";
constexpr std::string_view kReduce = "reduce";
constexpr std::string_view kReduceScatter = "reduce_scatter";

bool is_summed(const at::Tensor& tensor) {
  return (tensor.is_cpu() || tensor.is_cuda()) && find_dtype(tensor.scalar_type());
}

/// Calls `make` once for each backend, with the name of a device that it serves, and returns the
/// new backends. There are none if this rank is not in the new group.
template <class Make>
InnerBackends remake(const InnerBackends& inner, const Make& make) {
  std::map<c10d::Backend*, c10::intrusive_ptr<c10d::Backend>> made;
  for (const auto& [type, one] : inner) {
    if (!made.contains(one.get())) made[one.get()] = make(c10::DeviceTypeName(type, true), *one);
  }
  InnerBackends all;
  for (const auto& [type, one] : inner) {
    if (made[one.get()]) all.emplace(type, made[one.get()]);
  }
  return all;
}

/// Options for a group derived from `inner`: those of `inner`, with the timeout and name of
/// `given`.
c10::intrusive_ptr<Options> options_of(c10d::Backend& inner, const Options& given) {
  c10::intrusive_ptr<Options> options = copy_options(inner);
  options->timeout = given.timeout;
  options->group_name = given.group_name;
  return options;
}

}  // namespace

RobustBackend::RobustBackend(c10::intrusive_ptr<c10d::Store> store, int rank, int size,
                             InnerBackends inner, c10::intrusive_ptr<BackendOptions> options,
                             Host host)
    : ForwardingBackend(rank, size, std::move(inner)),
      store_(std::move(store)),
      options_(std::move(options)),
      host_(std::move(host)),
      split_(c10::intrusive_ptr<c10d::Backend>()) {
  if (options_->rule) check_ranks(*options_->rule, size, options_->communicator);
}

RobustBackend::~RobustBackend() {
  end_queues();
  const auto without_lock = release_lock();
  drop_inner();
}

std::optional<Sum> RobustBackend::sum_for(std::string_view collective, const Tensors& tensors,
                                          const c10d::ReduceOp& operation) const {
  if (!options_->rule || !std::all_of(tensors.begin(), tensors.end(), is_summed)) return {};
  std::optional<Sum> sum = sum_of(operation, *options_->rule, getSize());
  std::int64_t numel = 0;
  for (const at::Tensor& tensor : tensors) numel += tensor.numel();
  if (!sum || numel == 0) return {};

  const std::vector<std::string>& robust = options_->collectives;
  const auto is_dense = [](const at::Tensor& tensor) { return tensor.layout() == at::kStrided; };
  std::string_view reason;
  if (!std::ranges::contains(robust, collective)) {
    reason = "collectives";
  } else if (!std::all_of(tensors.begin(), tensors.end(), is_dense)) {
    reason = "sparse";
  } else if (numel < options_->min_numel) {
    reason = "min_numel";
  }
  // The review runs even with such a reason, so that the host can warn of an unprotected gradient.
  const SumCall call{reason, options_->assume_gradients, options_->is_default_group};
  const bool takes_rule = host_.review ? host_.review(call) : reason.empty();
  return takes_rule && (reason.empty() || reason == "min_numel") ? sum : std::nullopt;
}

WorkPtr RobustBackend::submit(Reduction reduction, OpType type, const char* title,
                              const Tensors& inputs, const Tensors& results, milliseconds timeout) {
  const at::Device device = inputs.front().device();
  std::unique_lock lock(mutex_);
  if (is_over_) throw Error("the process group has been shut down");
  if (timeout == c10d::kUnsetTimeout) timeout = options_->timeout;
  auto& queue = queues_[device];
  if (!queue) {
    CommunicatorOptions options = options_->communicator;
    options.on_warning = host_.warn;
    const auto& global_ranks = options_->global_ranks_in_group;
    if (std::ssize(global_ranks) == getSize())
      options.job_ranks.assign(global_ranks.begin(), global_ranks.end());
    const auto store =
        c10::make_intrusive<c10d::PrefixStore>(concat("sums", queues_.size()), store_);
    queue = std::make_shared<ReductionQueue>(store, getRank(), getSize(), host_.global_rank,
                                             options, device);
  }
  auto work = c10::make_intrusive<ReductionWork>(getRank(), type, title, inputs, results, ++sums_);
  const std::shared_ptr<ReductionQueue> held = queue;
  lock.unlock();  // push() may wait for other ranks, and abort() must be able to end that.
  held->push(std::move(reduction), work, std::clamp(timeout, milliseconds(1), kLongest),
             is_coalescing());
  // The end of the region launches the inner backend's calls, which must follow this one.
  if (is_coalescing() && device.is_cuda()) wait_until_sums_are_enqueued();
  return begun(std::move(work));
}

std::vector<c10::intrusive_ptr<ReductionWork>> RobustBackend::pending_sums() {
  std::vector<c10::intrusive_ptr<ReductionWork>> all;
  const std::lock_guard lock(mutex_);
  for (const auto& [device, queue] : queues_) {
    for (auto& work : queue->pending()) all.push_back(std::move(work));
  }
  return all;
}

/// NCCL needs all ranks to launch the work of its communicators in one order.
void RobustBackend::wait_until_sums_are_enqueued() {
  for (const auto& sum : pending_sums()) {
    const auto without_lock = release_lock();
    sum->wait_until_enqueued();
  }
}

void RobustBackend::before_forwarding(const Tensors& tensors, bool is_collective) {
  // A send must not wait: its receiver may make its own sum only after the message has arrived.
  if (is_collective && !tensors.empty() && tensors.front().is_cuda())
    wait_until_sums_are_enqueued();
  for (const auto& sum : pending_sums()) {
    const auto is_used = [&](const at::Tensor& tensor) { return sum->uses(tensor); };
    if (std::none_of(tensors.begin(), tensors.end(), is_used)) continue;
    const auto without_lock = release_lock();
    // This does not throw the sum's error: ranks on which the sum has already ended make the
    // forwarded call, so this rank must make it too.
    sum->getFuture()->wait();
  }
}

/// The inner barrier begins within this call, so that it keeps its place among the forwarded calls.
/// It is waited for first, so that its timeout applies if a rank is missing.
WorkPtr RobustBackend::barrier(const c10d::BarrierOptions& options) {
  const auto sums = pending_sums();
  wait_until_sums_are_enqueued();
  std::vector<WorkPtr> works{ForwardingBackend::barrier(options)};
  works.insert(works.end(), sums.begin(), sums.end());
  return join(std::move(works));
}

void RobustBackend::monitoredBarrier(const c10d::BarrierOptions& options, bool wait_all_ranks) {
  const auto sums = pending_sums();
  ForwardingBackend::monitoredBarrier(options, wait_all_ranks);
  for (const auto& sum : sums) sum->wait();
}

void RobustBackend::waitForPendingWorks() {
  for (const auto& sum : pending_sums()) sum->wait();
  ForwardingBackend::waitForPendingWorks();
}

WorkPtr RobustBackend::allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) {
  auto sum = tensors.size() == 1 ? sum_for(kAllReduce, tensors, options.reduceOp) : std::nullopt;
  if (!sum) return ForwardingBackend::allreduce(tensors, options);
  return submit(all_reduction(*sum, tensors), OpType::ALLREDUCE, "byzccl:all_reduce", tensors,
                tensors, options.timeout);
}

WorkPtr RobustBackend::allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& options) {
  sum_for(kAllReduce, tensors, options.reduceOp);  // only for the host's warning
  return ForwardingBackend::allreduce_sparse(tensors, options);
}

WorkPtr RobustBackend::allreduce_coalesced(Tensors& tensors,
                                           const c10d::AllreduceCoalescedOptions& options) {
  auto sum = sum_for(kAllReduce, tensors, options.reduceOp);
  if (!sum) return ForwardingBackend::allreduce_coalesced(tensors, options);
  return submit(all_reduction(*sum, tensors), OpType::ALLREDUCE_COALESCED, "byzccl:all_reduce",
                tensors, tensors, options.timeout);
}

WorkPtr RobustBackend::reduce(Tensors& tensors, const c10d::ReduceOptions& options) {
  auto sum = tensors.size() == 1 ? sum_for(kReduce, tensors, options.reduceOp) : std::nullopt;
  if (!sum) return ForwardingBackend::reduce(tensors, options);
  const int root = static_cast<int>(options.rootRank);
  return submit(root_reduction(*sum, tensors.front(), root), OpType::REDUCE, "byzccl:reduce",
                tensors, tensors, options.timeout);
}

WorkPtr RobustBackend::reduce_scatter(Tensors& out, TensorLists& in,
                                      const c10d::ReduceScatterOptions& options) {
  const bool one = out.size() == 1 && in.size() == 1;
  auto sum = one ? sum_for(kReduceScatter, in.front(), options.reduceOp) : std::nullopt;
  if (!sum) return ForwardingBackend::reduce_scatter(out, in, options);
  return submit(parts_reduction(*sum, out.front(), in.front()), OpType::REDUCE_SCATTER,
                "byzccl:reduce_scatter", in.front(), out, options.timeout);
}

WorkPtr RobustBackend::_reduce_scatter_base(at::Tensor& out, at::Tensor& in,
                                            const c10d::ReduceScatterOptions& options) {
  auto sum = sum_for(kReduceScatter, {in}, options.reduceOp);
  if (!sum) return ForwardingBackend::_reduce_scatter_base(out, in, options);
  return submit(scatter_reduction(*sum, {out}, {in}), OpType::_REDUCE_SCATTER_BASE,
                "byzccl:reduce_scatter", {in}, {out}, options.timeout);
}

WorkPtr RobustBackend::reduce_scatter_tensor_coalesced(Tensors& out, Tensors& in,
                                                       const c10d::ReduceScatterOptions& options) {
  const bool paired = out.size() == in.size();
  auto sum = paired ? sum_for(kReduceScatter, in, options.reduceOp) : std::nullopt;
  if (!sum) return ForwardingBackend::reduce_scatter_tensor_coalesced(out, in, options);
  return submit(scatter_reduction(*sum, out, in), OpType::COALESCED, "byzccl:reduce_scatter", in,
                out, options.timeout);
}

c10::intrusive_ptr<c10d::Backend> RobustBackend::around(
    InnerBackends inner, c10::intrusive_ptr<c10d::Store> store,
    const c10::intrusive_ptr<Options>& given) const {
  if (inner.empty()) return nullptr;
  const auto* const ours = dynamic_cast<const BackendOptions*>(given.get());
  auto options = c10::make_intrusive<BackendOptions>(ours != nullptr ? *ours : *options_);
  if (given) {
    options->timeout = given->timeout;
    options->group_name = given->group_name;
  }
  const c10d::Backend& one = *inner.begin()->second;
  const int rank = one.getRank();
  const int size = one.getSize();
  return c10::make_intrusive<RobustBackend>(std::move(store), rank, size, std::move(inner),
                                            std::move(options), host_);
}

/// torch calls this once for each type of device, always with the same store, and uses only the
/// first result.
c10::intrusive_ptr<c10d::Backend> RobustBackend::split(const c10::intrusive_ptr<c10d::Store>& store,
                                                       const std::vector<int>& ranks,
                                                       const c10::intrusive_ptr<Options>& options) {
  if (store == split_store_) return split_.lock();
  InnerBackends parts = remake(inner(), [&](const std::string& name, c10d::Backend& inner) {
    return inner.split(c10::make_intrusive<c10d::PrefixStore>(name, store), ranks,
                       options_of(inner, *options));
  });
  const auto part = around(std::move(parts), store, options);
  split_store_ = store;
  split_ = c10::weak_intrusive_ptr<c10d::Backend>(part);
  return part;
}

c10::intrusive_ptr<c10d::Backend> RobustBackend::merge(const c10::intrusive_ptr<c10d::Store>& store,
                                                       const c10::intrusive_ptr<Options>& options,
                                                       const int& rank, const int& size) {
  InnerBackends merged = remake(inner(), [&](const std::string& name, c10d::Backend& inner) {
    return inner.merge(c10::make_intrusive<c10d::PrefixStore>(name, store),
                       options_of(inner, *options), rank, size);
  });
  return around(std::move(merged), store, options);
}

c10::intrusive_ptr<c10d::Backend> RobustBackend::shrink(
    const std::vector<std::int64_t>& excluded, int flags,
    const c10::intrusive_ptr<Options>& options) {
  const bool ours = dynamic_cast<const BackendOptions*>(options.get()) != nullptr;
  InnerBackends rest = remake(inner(), [&](const std::string& /*name*/, c10d::Backend& inner) {
    return inner.shrink(excluded, flags, ours ? nullptr : options);
  });
  const std::string name = concat("shrunk", ++shrinks_);
  return around(std::move(rest), c10::make_intrusive<c10d::PrefixStore>(name, store_), options);
}

void RobustBackend::setTimeout(milliseconds timeout) {
  {
    const std::lock_guard lock(mutex_);
    options_->timeout = timeout;
  }
  ForwardingBackend::setTimeout(timeout);
}

std::uint64_t RobustBackend::getSequenceNumberForGroup() {
  const std::lock_guard lock(mutex_);
  return ForwardingBackend::getSequenceNumberForGroup() + sums_;
}

void RobustBackend::end_queues() {
  decltype(queues_) queues;
  {
    const std::lock_guard lock(mutex_);
    is_over_ = true;
    queues.swap(queues_);
  }
  const auto without_lock = release_lock();
  queues.clear();
}

void RobustBackend::abort() {
  {
    const std::lock_guard lock(mutex_);
    for (auto& [device, queue] : queues_) queue->abort("the process group was aborted");
  }
  ForwardingBackend::abort();
}

void RobustBackend::shutdown() {
  end_queues();
  ForwardingBackend::shutdown();
}

}  // namespace byzccl::torch
