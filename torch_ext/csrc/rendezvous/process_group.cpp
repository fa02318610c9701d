// SPDX-License-Identifier: MIT
// Creates a process group for a Reducer, and communicators for the ranks of any process group.

#include <byzccl/error.hpp>
#include <mutex>
#include <string>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <unordered_map>
#include <utility>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"
#include "torch_ext/csrc/rendezvous/staging_group.hpp"

namespace byzccl::torch {
namespace {

struct GroupRecord {
  c10::weak_intrusive_ptr<c10d::ProcessGroup> group;
  std::unordered_map<std::string, int> counts = {};  ///< by prefix
  std::weak_ptr<JobGroup> job = {};
  std::string attempt = {};  ///< that of the meeting of the group's latest communicator
};

struct LockedRecord {
  std::unique_lock<std::mutex> lock;
  GroupRecord& record;
};

LockedRecord record_of(const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  static std::mutex mutex;
  static auto& all = *new std::unordered_map<const c10d::ProcessGroup*, GroupRecord>;
  std::unique_lock lock(mutex);
  std::erase_if(all, [](const auto& entry) { return entry.second.group.expired(); });
  const GroupRecord first{c10::weak_intrusive_ptr<c10d::ProcessGroup>(group)};
  return {std::move(lock), all.try_emplace(group.get(), first).first->second};
}

/// Returns the group's store under an unused prefix, which is the same on all ranks.
c10::intrusive_ptr<c10d::Store> unused_store(const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  const c10::intrusive_ptr<c10d::Store> store = group->getStore();
  BYZCCL_CHECK(store, "the process group has no store, in which its ranks could meet");
  return next_store(group, store, "byzccl/group");
}

/// The value of CommunicatorOptions::job_ranks for `group`. It is empty if the group does not say.
std::vector<int> job_ranks_of(const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  if (const std::shared_ptr<JobGroup> of_job = job_of(group)) return of_job->job.ranks;
  try {
    const auto options = group->getDefaultBackend()->getBackendOptions();
    if (!options || std::ssize(options->global_ranks_in_group) != group->getSize()) return {};
    return {options->global_ranks_in_group.begin(), options->global_ranks_in_group.end()};
  } catch (const c10::Error&) {  // Not every backend has options.
    return {};
  }
}

}  // namespace

void set_job(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
             const std::shared_ptr<JobGroup>& link) {
  record_of(group).record.job = link;
}

std::shared_ptr<JobGroup> job_of(const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  return record_of(group).record.job.lock();
}

c10::intrusive_ptr<c10d::Store> next_store(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                           const c10::intrusive_ptr<c10d::Store>& store,
                                           const std::string& prefix) {
  const int count = record_of(group).record.counts[prefix]++;
  return c10::make_intrusive<c10d::PrefixStore>(concat(prefix, "/", count), store);
}

c10::intrusive_ptr<c10d::ProcessGroup> process_group_of(
    const MeetingResult& met, const c10::intrusive_ptr<c10d::Store>& store) {
  constexpr auto kGloo = c10d::ProcessGroup::BackendType::GLOO;
  auto group =
      c10::make_intrusive<StagingGroup>(store, met.backend->getRank(), met.backend->getSize());
  // As init_process_group("gloo") does: Gloo copies CUDA tensors to the host and back.
  for (const auto device : {c10::DeviceType::CPU, c10::DeviceType::CUDA}) {
    group->setBackend(device, kGloo, met.backend);
  }
  group->setDefaultBackend(kGloo);
  return group;
}

c10::intrusive_ptr<c10d::ProcessGroup> make_process_group(
    const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
    std::chrono::milliseconds timeout) {
  return process_group_of(meet({store, rank, size, timeout, "cpu", nullptr}), store);
}

std::unique_ptr<Communicator> make_communicator(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                                CommunicatorOptions options, at::Device device) {
  MeetingOptions meeting{unused_store(group),
                         group->getRank(),
                         group->getSize(),
                         options.timeout,
                         device.is_cpu() ? "cpu" : "cuda",
                         nullptr};
  meeting.ranks_per_voter = options.ranks_per_voter;
  if (options.job_ranks.empty()) options.job_ranks = job_ranks_of(group);
  meeting.job_ranks = options.job_ranks;
  MeetingResult met = meet(meeting);
  record_of(group).record.attempt = met.attempt;
  auto communicator = make_communicator(std::move(met), meeting.store, std::move(options), device);
  const std::shared_ptr<JobGroup> of_job = job_of(group);
  if (of_job && of_job->add_voters) of_job->add_voters(communicator->options().ranks_per_voter);
  return communicator;
}

void survive(const std::shared_ptr<Communicator>& communicator,
             const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  const std::shared_ptr<JobGroup> of_job = job_of(group);
  const std::string attempt = record_of(group).record.attempt;
  survive(communicator, store_of_attempt(unused_store(group), attempt),
          of_job ? std::optional(of_job->job) : std::nullopt);
  if (of_job) of_job->communicators.push_back(communicator);
}

}  // namespace byzccl::torch
