// SPDX-License-Identifier: MIT
// The Rendezvous of C++ programs. Python's uses the same Membership and catch_up().

#include <byzccl/error.hpp>
#include <memory>
#include <set>
#include <utility>

#include "csrc/recovery/survival.hpp"
#include "torch_ext/csrc/byzccl_rendezvous.hpp"
#include "torch_ext/csrc/elastic/drift.hpp"
#include "torch_ext/csrc/elastic/membership.hpp"
#include "torch_ext/csrc/elastic/replica_parts.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"

namespace byzccl::torch {
namespace {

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
    set_job(group, state_->link);
    return common;
  };
  const std::vector<int> left =
      of_communicators(state_->link, [](const Communicator& each) { return each.left(); });
  return state_->membership.join(left, waiting(), step,
                                 {[this] { state_->leave(); }, enter, options.warn, nullptr});
}

c10::intrusive_ptr<c10d::ProcessGroup> Rendezvous::group() const {
  if (!state_->group) throw Error("this process is in no group: call join() first");
  return state_->group;
}

std::vector<int> Rendezvous::ranks() const { return state_->membership.ranks(); }

std::vector<int> Rendezvous::waiting() const {
  return of_communicators(state_->link,
                          [](const Communicator& each) { return each.survival()->waiting(); });
}

}  // namespace byzccl::torch
