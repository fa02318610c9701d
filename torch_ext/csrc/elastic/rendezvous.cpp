// SPDX-License-Identifier: MIT
// The Rendezvous of C++ programs, and the state of a model that it hands over. Python's uses the
// same Membership and catch_up().

#include <torch/optim/optimizer.h>

#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <set>
#include <string>
#include <unordered_map>
#include <utility>

#include "csrc/recovery/survival.hpp"
#include "torch_ext/csrc/byzccl_rendezvous.hpp"
#include "torch_ext/csrc/elastic/drift.hpp"
#include "torch_ext/csrc/elastic/membership.hpp"
#include "torch_ext/csrc/elastic/optimizer_state.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"

namespace byzccl::torch {
namespace {

namespace optim = ::torch::optim;

ReplicaPart tensor_part(const std::string& name, const at::Tensor& given, bool is_buffer = false) {
  BYZCCL_CHECK(given.layout() == at::kStrided && !given.is_quantized() && !given.is_nested(), name,
               " must be dense");
  const at::Tensor tensor = given.detach();
  const auto take = [tensor](const at::Tensor& flat) {
    if (flat.data_ptr() != tensor.data_ptr()) tensor.copy_(flat);
  };
  return {name, tensor, take, is_buffer};
}

/// Returns the parameters, the buffers, and the state and learning rates of `optimizer`, which may
/// be null. The order is the same on all ranks.
/// @throws InvalidArgument for a tensor that is not dense, or an unsupported optimizer
std::vector<ReplicaPart> parts_of(const NamedTensors& parameters, const NamedTensors& buffers,
                                  optim::Optimizer* optimizer) {
  std::vector<ReplicaPart> parts;
  std::unordered_map<const void*, std::string> names;
  for (const auto& [name, parameter] : parameters) {
    if (!parameter.defined()) continue;  // such as the bias of a layer without one
    parts.push_back(tensor_part(name, parameter));
    names.try_emplace(parameter.unsafeGetTensorImpl(), name);
  }
  for (const auto& [name, buffer] : buffers) {
    if (buffer.defined()) parts.push_back(tensor_part(name, buffer, /*is_buffer=*/true));
  }
  if (optimizer == nullptr) return parts;
  // The type is checked rather than the state, so that the error appears at the start and not only
  // after a rank is lost.
  BYZCCL_CHECK(is_known(*optimizer),
               "optimizer must be torch's SGD, Adam, AdamW, Adagrad or RMSprop, got ",
               type_name(*optimizer), ": give join() its state as named tensors");
  const std::vector<OptimizedParameter> optimized = parameters_of(*optimizer);
  for (std::size_t number = 0; number < optimizer->param_groups().size(); ++number) {
    optim::OptimizerParamGroup& group = optimizer->param_groups()[number];
    parts.push_back(
        {concat("lr of parameter group ", number),
         at::scalar_tensor(group.options().get_lr(), at::kDouble),
         [&group](const at::Tensor& flat) { group.options().set_lr(flat.item<double>()); }});
    for (const OptimizedParameter& each : optimized) {
      if (each.group != number) continue;
      const void* const parameter = each.parameter.unsafeGetTensorImpl();
      names.try_emplace(parameter, concat("parameter ", each.place, " of group ", number));
      for (const auto& [key, tensor] : each.state)
        parts.push_back(tensor_part(concat(key, " of ", names.at(parameter)), tensor));
    }
  }
  return parts;
}

/// For each parameter, in the order of the groups: whether the optimizer has a state for it.
std::vector<bool> has_state(const optim::Optimizer& optimizer) {
  std::vector<bool> found;
  for (const optim::OptimizerParamGroup& group : optimizer.param_groups()) {
    for (const at::Tensor& parameter : group.params()) {
      found.push_back(optimizer.state().count(parameter.unsafeGetTensorImpl()) > 0);
    }
  }
  return found;
}

/// Creates and removes states until has_state() equals `wanted`. A state is created by a step, so
/// the caller must overwrite it and its parameter afterwards.
void match_state(optim::Optimizer& optimizer, const std::vector<bool>& wanted) {
  const std::vector<bool> present = has_state(optimizer);
  if (present == wanted) return;
  std::size_t place = 0;
  for (optim::OptimizerParamGroup& group : optimizer.param_groups()) {
    for (at::Tensor& parameter : group.params()) {
      const bool is_missing = wanted.at(place) && !present[place];
      parameter.mutable_grad() = is_missing ? at::zeros_like(parameter) : at::Tensor();
      if (!wanted[place++]) optimizer.state().erase(parameter.unsafeGetTensorImpl());
    }
  }
  optimizer.step();
  optimizer.zero_grad();
}

/// Returns the sorted union of the ranks that `ask` gives for each communicator of the group. The
/// group may be null.
template <class Ask>
std::vector<int> of_communicators(const std::shared_ptr<JobGroup>& group, const Ask& ask) {
  if (!group) return {};
  std::set<int> all;
  for (const auto& communicator : group->communicators) {
    for (const int rank : ask(*communicator)) all.insert(rank);
  }
  return {all.begin(), all.end()};
}

}  // namespace

struct Rendezvous::State {
  Membership membership;
  const RendezvousOptions options;
  c10::intrusive_ptr<c10d::ProcessGroup> group = {};
  std::shared_ptr<JobGroup> link = {};

  void leave() {
    link.reset();
    group.reset();
  }
};

Rendezvous::Rendezvous(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                       RendezvousOptions options)
    : state_(new State{{store, rank, size, options.least, options.timeout}, std::move(options)}) {}

Rendezvous::~Rendezvous() { state_->leave(); }

std::int64_t Rendezvous::join(const NamedTensors& parameters, const NamedTensors& buffers,
                              ::torch::optim::Optimizer* optimizer, std::int64_t step) {
  parts_of(parameters, buffers, optimizer);  // finds usage errors before any rank waits
  const RendezvousOptions& options = state_->options;
  const auto enter = [&](const Membership::Group& met) {
    const auto group = make_process_group(met.store, met.rank, met.size, options.timeout);
    // A shard's owner or an unchecked relay could forge the majority's values, so use a checked
    // ring.
    const auto communicator = make_communicator(group, {.algorithm = Algorithm::kRing,
                                                        .integrity = Integrity::kChecked,
                                                        .timeout = options.timeout,
                                                        .warn = options.warn});
    ReductionSequence exchanges(*communicator, met.votes);
    const auto match = [&](const std::vector<bool>& wanted) {
      if (optimizer) match_state(*optimizer, wanted);
      return parts_of(parameters, buffers, optimizer);
    };
    const std::int64_t common =
        catch_up(exchanges, step, optimizer ? has_state(*optimizer) : std::vector<bool>{}, match);
    state_->group = group;
    state_->link = std::make_shared<JobGroup>(JobGroup{met.job});
    state_->link->add_voters = [this](int ranks) { state_->membership.add_voters(ranks); };
    set_job(group, state_->link);
    return common;
  };
  const std::vector<int> left =
      of_communicators(state_->link, [](const Communicator& each) { return each.left(); });
  const auto warn = [&](const Warning& warning) {
    if (options.warn) options.warn(warning.text());
  };
  return state_->membership.join(left, waiting(), step,
                                 {[this] { state_->leave(); }, enter, warn, nullptr});
}

c10::intrusive_ptr<c10d::ProcessGroup> Rendezvous::group() const {
  if (!state_->group) throw Error("this process is in no group: call join() first");
  return state_->group;
}

std::vector<int> Rendezvous::ranks() const { return state_->membership.ranks(); }

std::vector<int> Rendezvous::waiting() const {
  return of_communicators(state_->link, [this](const Communicator& each) {
    const std::vector<int> waiting = each.survival()->waiting();
    return state_->membership.whole_voters({waiting.begin(), waiting.end()});
  });
}

}  // namespace byzccl::torch
