// SPDX-License-Identifier: MIT
// Creates a process group for a Reducer, and communicators for the ranks of any process group.

#include <byzccl/error.hpp>
#include <mutex>
#include <string>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <unordered_map>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"

namespace byzccl::torch {
namespace {

struct Made {
  c10::weak_intrusive_ptr<c10d::ProcessGroup> group;
  std::unordered_map<std::string, int> counts = {};  ///< by prefix
};

int next_number(const c10::intrusive_ptr<c10d::ProcessGroup>& group, const std::string& prefix) {
  static std::mutex mutex;
  static auto& all = *new std::unordered_map<const c10d::ProcessGroup*, Made>;
  const std::lock_guard lock(mutex);
  std::erase_if(all, [](const auto& entry) { return entry.second.group.expired(); });
  const Made first{c10::weak_intrusive_ptr<c10d::ProcessGroup>(group)};
  return all.try_emplace(group.get(), first).first->second.counts[prefix]++;
}

/// Returns the group's store under an unused prefix, which is the same on all ranks.
c10::intrusive_ptr<c10d::Store> unused_store(const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  const c10::intrusive_ptr<c10d::Store> store = group->getStore();
  BYZCCL_CHECK(store, "the process group has no store, in which its ranks could meet");
  return next_store(group, store, "byzccl/group");
}

}  // namespace

c10::intrusive_ptr<c10d::Store> next_store(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                           const c10::intrusive_ptr<c10d::Store>& store,
                                           const std::string& prefix) {
  return c10::make_intrusive<c10d::PrefixStore>(concat(prefix, "/", next_number(group, prefix)),
                                                store);
}

void connect_over_gloo(c10d::ProcessGroup& group, std::chrono::milliseconds timeout) {
  constexpr auto kGloo = c10d::ProcessGroup::BackendType::GLOO;
  const MeetingOptions meeting{group.getStore(), group.getRank(), group.getSize(),
                               timeout,          "cpu",           nullptr};
  const auto backend = meet(meeting).backend;
  // As init_process_group("gloo") does: Gloo copies CUDA tensors to the host and back.
  for (const auto device : {c10::DeviceType::CPU, c10::DeviceType::CUDA}) {
    group.setBackend(device, kGloo, backend);
  }
  group.setDefaultBackend(kGloo);
}

c10::intrusive_ptr<c10d::ProcessGroup> make_process_group(
    const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
    std::chrono::milliseconds timeout) {
  auto group = c10::make_intrusive<c10d::ProcessGroup>(store, rank, size);
  connect_over_gloo(*group, timeout);
  return group;
}

std::unique_ptr<Communicator> make_communicator(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                                CommunicatorOptions options, at::Device device) {
  return make_communicator(unused_store(group), group->getRank(), group->getSize(), options,
                           device);
}

void survive(const std::shared_ptr<Communicator>& communicator,
             const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  auto* const of_job = dynamic_cast<JobGroup*>(group.get());
  survive(communicator, unused_store(group), of_job ? std::optional(of_job->job) : std::nullopt);
  if (of_job) of_job->communicators.push_back(communicator);
}

}  // namespace byzccl::torch
