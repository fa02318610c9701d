// SPDX-License-Identifier: MIT
// Implements survive(). The surviving ranks repeat the rendezvous under a new prefix of their store
// and get new connections, including a new NCCL communicator on a CUDA device.

#include "csrc/recovery/survivors.hpp"

#include <ATen/ATen.h>

#include <byzccl/error.hpp>
#include <optional>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>

#include "csrc/path/resolve.hpp"
#include "csrc/recovery/progress.hpp"
#include "csrc/recovery/survival.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/elastic/newcomers.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

class MetSurvivors final : public recovery::Survivors {
 public:
  MetSurvivors(const std::shared_ptr<Communicator>& communicator,
               c10::intrusive_ptr<c10d::Store> store, std::optional<Job> job)
      : communicator_(communicator),
        device_(communicator->device()),
        options_(communicator->options()),
        store_(std::move(store)) {
    // A store that hangs must not make this rank late for the others.
    if (job) newcomers_.emplace(std::move(*job), options_.timeout / 4);
  }

  std::unique_ptr<recovery::KeyStore> store(std::chrono::milliseconds limit) override {
    return std::make_unique<TimedStore>(store_, limit);
  }

  std::vector<int> confirm(const std::vector<int>& left) override {
    const at::Tensor votes = (newcomers_ ? newcomers_->look(left) : at::zeros({1})).to(device_);
    open()
        ->all_reduce_once(votes, Rule::parse("median"), std::nullopt, {.exact = true})
        .await_result();
    return Newcomers::agreed(votes.cpu());
  }

  std::shared_ptr<Transport> connect(const Place& place) override {
    const auto store = c10::make_intrusive<c10d::PrefixStore>(place.prefix, store_);
    MeetingOptions meeting{store,
                           place.rank,
                           place.size,
                           options_.timeout,
                           c10::DeviceTypeName(device_.type(), true),
                           place.interrupt};
    meeting.ranks_per_voter = options_.ranks_per_voter;
    meeting.f = place.f;
    meeting.job_ranks = place.job_ranks;
    CommunicatorOptions options = options_;
    options.job_ranks = place.job_ranks;
    return transport_of(meet(meeting), store, device_, options);
  }

  void go_on(recovery::Members left, std::shared_ptr<Transport> transport,
             std::int64_t first_step) override {
    open()->go_on(std::move(left), std::move(transport), first_step);
  }

  std::int64_t calls() override {
    const auto communicator = communicator_.lock();
    return communicator ? communicator->calls() : 0;
  }

  void refuse(const std::string& reason) override { open()->refuse(reason); }

 private:
  std::shared_ptr<Communicator> open() const {
    auto communicator = communicator_.lock();
    if (!communicator) throw Error("the communicator is closed");
    return communicator;
  }

  const std::weak_ptr<Communicator> communicator_;
  const at::Device device_;
  const CommunicatorOptions options_;
  const c10::intrusive_ptr<c10d::Store> store_;
  std::optional<Newcomers> newcomers_;
};

}  // namespace

void survive(const std::shared_ptr<Communicator>& communicator,
             const c10::intrusive_ptr<c10d::Store>& store, std::optional<Job> job) {
  communicator->forgo_plans();
  const Path path = resolve(communicator->options(), {communicator->size()}, {.survives = true});
  // An earlier run on this store may have left this key, and the others do not wait for a rank that
  // is marked as ended.
  TimedStore(store, communicator->options().timeout)
      .remove({recovery::ended_key(communicator->rank())});
  const int job_size = job ? job->size : communicator->size();
  communicator->set_survival(std::make_shared<recovery::Survival>(
      std::make_unique<MetSurvivors>(communicator, store, std::move(job)), *communicator->members(),
      communicator->rank(), job_size, path));
}

}  // namespace byzccl::torch
