// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/module_reducer.hpp"

#include <fnmatch.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "csrc/recovery/members.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/loop/equal_checksums.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

constexpr const char* kNothingTrained = "the module has no parameter that requires a gradient";
/// The size up to which the initial broadcast coalesces tensors.
constexpr std::size_t kBroadcastBytes = std::size_t{250} << 20;

/// Runs collectives of the process group. torch's errors name no rank, so after one this
/// function calls the communicator, whose error names the missing rank.
template <class Collectives>
void over_the_group(Communicator& communicator, const Collectives& collectives) {
  std::string failure;
  try {
    return collectives();
  } catch (const std::exception& error) {
    failure = concat("the replicas could not begin alike: ", message_of(error));
  }
  try {
    const at::Tensor nothing = at::zeros({1}, at::dtype(at::kFloat).device(communicator.device()));
    communicator.all_reduce_once(nothing, Rule::parse("mean"), std::nullopt, {.exact = true})
        .await_result();
  } catch (const MismatchError&) {  // All ranks are there, and some have begun their next step.
  }
  communicator.abort(failure);  // The buckets of the ranks may differ now.
  throw TransportError(failure);
}

/// All ranks get the same answer, or some are reducing their gradients instead.
bool is_loaded_on_all_ranks(const ModuleReducer::Order& order, std::int64_t call,
                            Communicator& communicator) {
  std::string text = concat(call, "\n");
  for (const std::vector<std::string>& bucket : order) {
    for (const std::string& name : bucket) text += name + " ";
    text += '\n';
  }
  try {
    return have_equal_checksums({at::from_blob(text.data(), {std::ssize(text)}, at::kByte)},
                                communicator);
  } catch (const MismatchError&) {
    return false;
  }
}

/// Whether an unbroken run could be repeated bit for bit, but only with the same numbers of calls.
/// After survive(), the recovery numbers them.
bool uses_call_numbers(const Rule& rule, const Communicator& communicator) {
  const CommunicatorOptions& options = communicator.options();
  const bool has_seed = options.algorithm == Algorithm::kSketched && options.sketch_seed;
  return (has_seed || rule.before.bucketing) && !communicator.survival();
}

void take_over_rank_0(const NamedTensors& parameters, const NamedTensors& buffers,
                      const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                      Communicator& communicator) {
  std::vector<at::Tensor> all;
  all.reserve(parameters.size() + buffers.size());
  for (const auto& [name, parameter] : parameters) all.push_back(parameter.detach());
  c10d::verify_params_across_processes(group, all, std::nullopt);
  for (const auto& [name, buffer] : buffers) all.push_back(buffer);
  over_the_group(communicator, [&] { c10d::broadcast_coalesced(group, all, kBroadcastBytes); });
}

const void* accumulator_of(const at::Tensor& parameter) {
  if (!parameter.requires_grad()) return nullptr;
  return ::torch::autograd::impl::try_get_grad_accumulator(parameter).get();
}

/// The Reducer needs dense gradients, which give the same updates under all optimizers of LibTorch.
struct MakeDense final : ::torch::autograd::FunctionPreHook {
  std::vector<at::Tensor> operator()(const std::vector<at::Tensor>& gradients) override {
    const at::Tensor& own = gradients.front();
    return {own.defined() && own.is_sparse() ? own.to_dense() : own};
  }
};

/// Returns the tensors of the parameters that match a pattern, or whose module does.
std::unordered_set<const void*> matching(const std::vector<std::string>& patterns,
                                         const NamedTensors& parameters) {
  std::unordered_set<const void*> found;
  for (const std::string& pattern : patterns) {
    bool is_used = false;
    for (const auto& [name, tensor] : parameters) {
      for (const std::string& form : {pattern, pattern + ".*"}) {
        if (fnmatch(form.c_str(), name.c_str(), 0) != 0) continue;
        found.insert(tensor.unsafeGetTensorImpl());
        is_used = true;
      }
    }
    BYZCCL_CHECK(is_used, "may_differ has \"", pattern, "\", which matches no parameter; they ",
                 "have names such as \"", parameters.front().first, "\"");
  }
  return found;
}

}  // namespace

NamedTensors trained(const NamedTensors& parameters) {
  NamedTensors those;
  for (const auto& parameter : parameters) {
    if (parameter.second.requires_grad()) those.push_back(parameter);
  }
  BYZCCL_CHECK(!those.empty(), kNothingTrained);
  return those;
}

ModuleReducer::ModuleReducer(const NamedTensors& parameters, const NamedTensors& buffers,
                             c10::intrusive_ptr<c10d::ProcessGroup> group,
                             Communicator& communicator, const DataParallelOptions& options)
    : group_(std::move(group)),
      communicator_(communicator),
      device_(trained(parameters).front().second.device()),
      bucket_bytes_(options.bucket_bytes),
      first_bucket_bytes_(std::min<std::int64_t>(c10d::kDefaultFirstBucketBytes, bucket_bytes_)),
      finds_unused_(options.find_unused_parameters),
      uses_call_numbers_(uses_call_numbers(options.rule.value_or(Rule()), communicator)),
      first_call_(communicator.options().first_step) {
  const std::unordered_set<const void*> exempt = matching(options.may_differ, parameters);
  for (const auto& [name, tensor] : parameters) {
    if (!tensor.defined() || !addresses_.insert(tensor.unsafeGetTensorImpl()).second) continue;
    parameters_.push_back({name, tensor, tensor.sizes().vec(), tensor.scalar_type(),
                           exempt.contains(tensor.unsafeGetTensorImpl())});
  }
  if (options.init_sync) take_over_rank_0(parameters, buffers, group_, communicator_);
  std::vector<at::Tensor> tensors = to_manage();
  if (options.survive) std::ranges::reverse(tensors);
  make(tensors, buckets_by_size(tensors), /*is_final=*/false);
  if (!options.survive) return;
  // After the first step, it would wait for lost ranks. So it agrees on the reverse order now.
  reducer_->push_rebuilt_params_for_all_indices();
  agree_on_order();
}

NamedTensors ModuleReducer::managed() const {
  NamedTensors those;
  for (const Parameter& each : parameters_) {
    if (each.accumulator != nullptr) those.emplace_back(each.name, each.tensor);
  }
  return those;
}

NamedTensors ModuleReducer::replicated() const {
  NamedTensors those;
  for (const Parameter& each : parameters_) {
    if (each.was_managed && !each.may_differ) those.emplace_back(each.name, each.tensor);
  }
  return those;
}

bool ModuleReducer::is_outdated(const NamedTensors& current) const {
  constexpr const char* kRemedy = " after RobustDataParallel was made: make a new one on all ranks";
  bool has_changed = false;
  for (const Parameter& each : parameters_) {
    const at::Tensor& tensor = each.tensor;
    if (!tensor.requires_grad()) {
      // A Reducer that finds unused parameters lets each rank freeze other ones.
      has_changed |= each.accumulator != nullptr && !finds_unused_;
      continue;
    }
    BYZCCL_CHECK(tensor.device() == device_, "the parameter ", each.name, " has moved from ",
                 device_, " to ", tensor.device(), kRemedy);
    BYZCCL_CHECK(tensor.sizes() == each.shape, "the parameter ", each.name, " got the shape ",
                 tensor.sizes(), kRemedy);
    has_changed |= each.accumulator == nullptr || each.accumulator != accumulator_of(tensor) ||
                   each.type != tensor.scalar_type();
  }
  bool trains = false;
  for (const auto& [name, tensor] : current) {
    if (!tensor.requires_grad()) continue;
    trains = true;
    BYZCCL_CHECK(addresses_.contains(tensor.unsafeGetTensorImpl()), "the parameter ", name,
                 " was added or replaced", kRemedy);
  }
  BYZCCL_CHECK(trains, kNothingTrained);
  return has_changed;
}

void ModuleReducer::renew() {
  const bool has_same_layout = std::ranges::all_of(parameters_, [](const Parameter& each) {
    if (each.accumulator == nullptr) return !each.tensor.requires_grad();
    return each.tensor.requires_grad() && each.type == each.tensor.scalar_type();
  });
  const std::vector<at::Tensor> tensors = to_manage();
  make(tensors, has_same_layout ? present_buckets(tensors) : buckets_by_size(tensors),
       /*is_final=*/!reducer_->should_rebuild_buckets());
}

void ModuleReducer::agree_on_order() {
  reducer_->check_finalized();  // Its error is a mistake of this rank, and none of the group.
  if (!reducer_->should_rebuild_buckets()) return;
  over_the_group(communicator_, [&] { reducer_->rebuild_buckets(); });
}

ModuleReducer::Order ModuleReducer::bucket_order() const {
  if (!loaded_order_.empty() || reducer_->should_rebuild_buckets()) return loaded_order_;
  std::vector<at::Tensor> tensors;
  tensors.reserve(parameters_.size());
  for (const Parameter& each : parameters_) tensors.push_back(each.tensor);
  Order order;
  for (const std::vector<std::size_t>& bucket : present_buckets(tensors)) {
    order.emplace_back();
    for (const std::size_t place : bucket) order.back().push_back(parameters_[place].name);
  }
  return order;
}

std::int64_t ModuleReducer::next_call() const {
  return loaded_call_.value_or(first_call_ + communicator_.calls());
}

void ModuleReducer::resume(Order order, std::int64_t next_call) {
  if (has_begun_) return;
  loaded_order_ = std::move(order);
  loaded_call_ = uses_call_numbers_ && next_call > 0 ? std::optional(next_call) : std::nullopt;
}

void ModuleReducer::begin_step() {
  if (std::exchange(has_begun_, true)) return;
  const Order order = std::exchange(loaded_order_, {});
  const std::optional<std::int64_t> call = std::exchange(loaded_call_, std::nullopt);
  std::optional<Buckets> buckets = order == bucket_order() ? std::nullopt : buckets_in(order);
  if ((!buckets && !call) || is_capturing(device_)) return;
  // Buckets of equal sizes with other parameters would be added up without an error.
  if (!is_loaded_on_all_ranks(buckets ? order : Order(), call.value_or(0), communicator_)) {
    const char* const mistake =
        "the ranks have not all loaded the same checkpoint: call load() on all of them or on "
        "none";
    communicator_.abort(mistake);
    throw InvalidArgument(mistake);
  }
  if (call) continue_calls_at(*call);
  if (!buckets) return;
  reducer_->initialize_buckets(std::move(*buckets));
  reducer_->keep_order();
}

/// The number of the first call is fixed when the ranks connect, so they connect again.
void ModuleReducer::continue_calls_at(std::int64_t call) {
  const CommunicatorOptions& options = communicator_.options();
  const auto store = next_store(group_, group_->getStore(), "byzccl/resumed");
  MeetingOptions meeting{store,
                         communicator_.rank(),
                         communicator_.size(),
                         options.timeout,
                         device_.is_cpu() ? "cpu" : "cuda",
                         nullptr};
  meeting.ranks_per_voter = options.ranks_per_voter;
  meeting.job_ranks = options.job_ranks;
  communicator_.go_on(*communicator_.members(),
                      transport_of(meet(meeting), store, communicator_.device(), options), call);
  first_call_ = call;
}

/// Returns nothing unless `order` has each managed parameter once, and one dtype in each bucket.
std::optional<ModuleReducer::Buckets> ModuleReducer::buckets_in(const Order& order) const {
  const std::vector<at::Tensor>& tensors = reduced_parameters(*reducer_);
  std::unordered_map<const void*, std::size_t> places;
  for (std::size_t i = 0; i < tensors.size(); ++i) places[tensors[i].unsafeGetTensorImpl()] = i;
  std::unordered_map<std::string, std::size_t> unplaced;
  for (const auto& [name, tensor] : managed())
    unplaced.emplace(name, places.at(tensor.unsafeGetTensorImpl()));
  Buckets buckets;
  for (const std::vector<std::string>& names : order) {
    std::vector<std::size_t>& bucket = buckets.emplace_back();
    for (const std::string& name : names) {
      const auto found = unplaced.extract(name);
      if (!found) return std::nullopt;
      bucket.push_back(found.mapped());
      if (tensors[bucket.back()].dtype() != tensors[bucket.front()].dtype()) return std::nullopt;
    }
    if (bucket.empty()) return std::nullopt;
  }
  return unplaced.empty() ? std::optional(std::move(buckets)) : std::nullopt;
}

std::vector<at::Tensor> ModuleReducer::to_manage() const {
  std::vector<at::Tensor> tensors;
  for (const Parameter& each : parameters_) {
    if (each.tensor.requires_grad()) tensors.push_back(each.tensor);
  }
  return tensors;
}

ModuleReducer::Buckets ModuleReducer::buckets_by_size(
    const std::vector<at::Tensor>& tensors) const {
  Buckets buckets = std::get<0>(c10d::compute_bucket_assignment_by_size(
      tensors,
      {static_cast<std::size_t>(first_bucket_bytes_), static_cast<std::size_t>(bucket_bytes_)},
      std::vector<bool>(tensors.size(), false)));
  std::ranges::reverse(buckets);  // Gradients become ready from the last layer to the first.
  return buckets;
}

ModuleReducer::Buckets ModuleReducer::present_buckets(
    const std::vector<at::Tensor>& tensors) const {
  std::unordered_map<const void*, std::size_t> places;
  for (std::size_t i = 0; i < tensors.size(); ++i) places[tensors[i].unsafeGetTensorImpl()] = i;
  Buckets buckets;
  for (const c10d::GradBucket& bucket : reducer_->get_grad_buckets(/*return_zero_tensors=*/false)) {
    buckets.emplace_back();
    for (const at::Tensor& tensor : bucket.getParameters())
      buckets.back().push_back(places.at(tensor.unsafeGetTensorImpl()));
  }
  return buckets;
}

void ModuleReducer::make(const std::vector<at::Tensor>& tensors, Buckets buckets, bool is_final) {
  const auto made = std::make_shared<ReducerWithOrder>(
      tensors, std::move(buckets), group_, std::vector<bool>(tensors.size(), false), bucket_bytes_,
      finds_unused_, /*gradient_as_bucket_view=*/false,
      std::unordered_map<std::size_t, std::string>{}, first_bucket_bytes_,
      /*skip_all_reduce_unused_params=*/false, /*use_python_reducer=*/false,
      std::vector<std::int64_t>{});
  if (is_final) made->keep_order();
  reducer_ = made;
  for (Parameter& each : parameters_) {
    const void* const before = std::exchange(each.accumulator, accumulator_of(each.tensor));
    const bool may_be_embedding = each.accumulator != nullptr && each.tensor.dim() == 2;
    if (may_be_embedding && each.accumulator != before) {
      ::torch::autograd::impl::grad_accumulator(each.tensor)
          ->add_pre_hook(std::make_unique<MakeDense>());
    }
    each.type = each.tensor.scalar_type();
    each.was_managed |= each.accumulator != nullptr;
  }
}

}  // namespace byzccl::torch
