// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/repair.hpp"

#include <ATen/ATen.h>
#include <c10/util/ScopeExit.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <chrono>
#include <set>
#include <thread>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>

#include "csrc/base/job_ranks.hpp"
#include "csrc/health/json.hpp"
#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/elastic/drift.hpp"
#include "torch_ext/csrc/replicas/buffer_medians.hpp"
#include "torch_ext/csrc/replicas/ruined_buffers.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"
#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::replicas {
namespace {

/// A parameter's name, and a key of its state or "".
using TensorName = std::pair<std::string, std::string>;

/// Returns the ranks that are not lost and hold the same part of the model as this one.
std::vector<int> ranks_of_part(const Communicator& job) {
  std::vector<int> ranks = job.left();
  std::erase_if(ranks, [&](int rank) { return (rank - job.rank()) % job.options().parts != 0; });
  return ranks;
}

/// One rank makes the plan. If its code may be altered, it must not choose whose values count.
RepairPlan with_trusted_donors(RepairPlan plan, const Communicator& job) {
  if (job.options().integrity == Integrity::kNone) return plan;
  plan.donors = ranks_of_part(job);
  if (std::ssize(plan.donors) > kMaxVectors)
    throw Error(concat("with integrity, all ranks vote, and at most ", kMaxVectors, " can"));
  return plan;
}

std::vector<int> team_of(const RepairPlan& plan, const std::vector<int>& ranks) {
  std::vector<int> team = plan.donors;
  for (const auto& [rank, names] : plan.wanted) {
    if (!std::ranges::contains(team, rank)) team.push_back(rank);
  }
  std::erase_if(team, [&](int rank) { return !std::ranges::binary_search(ranks, rank); });
  if (std::ssize(team) > kMaxVectors) team.resize(kMaxVectors);
  return team;
}

/// The keys through which the ranks follow one repair.
class RepairKeys {
 public:
  RepairKeys(const c10::intrusive_ptr<c10d::Store>& store, const std::string& prefix)
      : store_(store, kRequestTimeout, /*host=*/-1, /*may_connect=*/false),
        list_(prefix + "/list"),
        progress_(prefix + "/progress"),
        done_(prefix + "/done"),
        left_(prefix + "/left") {}

  /// Returns the list of the first rank that gives one, because the ranks' states may differ.
  std::vector<TensorName> agree_on(const std::vector<TensorName>& own) {
    const std::string text = store_.put_first(list_, health::json_text(own));
    try {
      return health::parse_json(text).get<std::vector<TensorName>>();
    } catch (const health::Json::exception&) {
      throw Error("a rank has written a malformed list of tensors");
    }
  }
  void show_progress(const TensorName& tensor) {
    store_.put(progress_, concat(tensor.first, "/", tensor.second));
  }

  /// In the next reduction, a long repair would count against the timeout.
  void wait_for_team(const Communicator& job, const std::function<void()>& interrupt) {
    const auto start = Clock::now();
    auto since = start;
    std::optional<std::string> last;
    while (!store_.has({done_})) {
      if (std::optional<std::string> progress = store_.get(progress_); progress != last) {
        last = std::move(progress);
        since = Clock::now();
      } else if (Clock::now() - since > 2 * job.options().timeout) {
        return;
      }
      if (interrupt) interrupt();
      std::this_thread::sleep_for(poll_pause(job.size(), Clock::now() - start));
    }
  }

  /// The last of the `ranks` removes the keys, which no other one reads by then.
  void leave(bool is_in_team, std::int64_t ranks) noexcept {
    try {
      if (is_in_team) store_.put(done_, "yes");
      if (store_.increment(left_) == ranks) store_.remove({list_, progress_, done_, left_});
    } catch (const std::exception&) {  // The next check reports a store that has failed.
    }
  }

 private:
  static constexpr std::chrono::seconds kRequestTimeout{5};

  TimedStore store_;
  const std::string list_;
  const std::string progress_;
  const std::string done_;
  const std::string left_;
};

std::set<std::string> wanted_by_any(const RepairPlan& plan) {
  std::set<std::string> names;
  for (const auto& [rank, wanted] : plan.wanted) names.insert(wanted.begin(), wanted.end());
  return names;
}

std::vector<TensorName> tensors_to_compare(const RepairPlan& plan, const RepairedTensors& own) {
  std::set<std::string> names = wanted_by_any(plan);
  names.insert(plan.also.begin(), plan.also.end());
  std::vector<TensorName> listed;
  for (const auto& [name, tensors] : own) {
    if (!names.contains(name)) continue;
    for (const auto& [key, tensor] : tensors) listed.emplace_back(name, key);
  }
  return listed;
}

std::set<std::string> parameters_to_take(const RepairPlan& plan, int rank) {
  const auto wanted = plan.wanted.find(rank);
  if (wanted == plan.wanted.end()) return {};
  std::set<std::string> names(plan.also.begin(), plan.also.end());
  names.insert(wanted->second.begin(), wanted->second.end());
  return names;
}

/// Returns an empty tensor for one that this rank lacks, so that the comparison fails on all ranks.
at::Tensor find_tensor(const RepairedTensors& own, const TensorName& wanted) {
  const auto& [name, key] = wanted;
  if (!own.contains(name) || !own.at(name).contains(key)) return at::empty({0, 1}, at::kLong);
  return own.at(name).at(key).detach();
}

/// The vote runs on a copy, so a failure leaves the tensor whole, and no donor is overwritten.
void repair_tensor(ReductionSequence& votes, const TensorName& name, const at::Tensor& tensor,
                   bool takes, bool is_required) {
  const bool is_state = !name.second.empty();
  const at::Tensor copy = tensor.clone(at::MemoryFormat::Contiguous);
  // State is a rank's own if others lack it, disagree on it, or keep zeros instead.
  try {
    check_replicas(votes, {{name.first, copy, [](const at::Tensor&) {}}}, /*heal=*/true);
  } catch (const MismatchError&) {
    if (is_state || !is_required) return;
    throw;
  } catch (const DriftError&) {
    if (is_state || !is_required) return;
    throw;
  }
  if (takes && (!is_state || copy.view(-1).view(at::kByte).any().item<bool>())) tensor.copy_(copy);
}

/// Buffers are each rank's own if their names, shapes or dtypes differ.
void repair_buffers(Communicator& team, bool is_donor, const NamedTensors& own,
                    const BufferScales& scales, bool takes) {
  verify::FieldWriter kinds;
  for (const auto& [name, buffer] : own)
    kinds << concat(name, " ", buffer.scalar_type(), " ", buffer.sizes());
  const at::Tensor hash = at::full({1}, verify::hash_of_text(kinds.bytes), at::kLong);
  if (ReductionSequence(team).differ(hash).item<bool>() || own.empty()) return;
  NamedTensors usual = own;
  for (auto& [name, buffer] : usual) buffer = buffer.clone(at::MemoryFormat::Contiguous);
  BufferMedians(/*resets=*/false).exchange(team, usual, /*step=*/0, is_donor);
  if (takes) scales.replace_ruined(own, usual);
}

std::shared_ptr<Communicator> connect_team(const Communicator& job,
                                           const c10::intrusive_ptr<c10d::Store>& store,
                                           const std::vector<int>& team) {
  const auto place = static_cast<int>(std::ranges::find(team, job.rank()) - team.begin());
  const bool is_trusting = job.options().integrity == Integrity::kNone;
  return make_communicator(
      store, place, static_cast<int>(team.size()),
      {.algorithm = is_trusting ? Algorithm::kSharded : Algorithm::kRing,
       .integrity = is_trusting ? Integrity::kNone : Integrity::kChecked,
       .timeout = job.options().timeout,
       .max_channels =
           1,  // The GPUs are full by now, and NCCL allocates for each peer and channel.
       .job_ranks = JobRanks(job.options().job_ranks).of_each(team),
       .on_warning = [](const Warning&) {},  // check_replicas() would warn again of each tensor.
       .tests_results = false},
      job.device());
}

}  // namespace

std::string RepairPlan::key() const { return concat("repair/", nonce, "/", donors.at(0)); }

void repair_or_throw(const Communicator& job, const c10::intrusive_ptr<c10d::Store>& store,
                     const RepairPlan& given, const RepairedTensors* own,
                     const NamedTensors& buffers, const BufferScales& scales,
                     const RepairHost& host) {
  const RepairPlan plan = with_trusted_donors(given, job);
  const std::vector<int> ranks = ranks_of_part(job);
  const std::vector<int> team = team_of(plan, ranks);
  if (team.empty()) return;
  const bool is_in_team = std::ranges::contains(team, job.rank());
  RepairKeys keys(store, plan.key());
  const auto at_end = c10::make_scope_exit([&] { keys.leave(is_in_team, std::ssize(ranks)); });
  if (!is_in_team) return keys.wait_for_team(job, host.interrupt);

  const at::NoGradGuard no_grad;
  const std::shared_ptr<Communicator> among = host.connect(team);
  const bool is_donor = std::ranges::contains(plan.donors, job.rank());
  ReductionSequence votes(*among, is_donor);
  const at::Tensor is_behind = at::full({1}, own == nullptr, at::kBool);
  if (votes.anybody(is_behind).item<bool>() || own == nullptr)
    throw Error("a rank has run out of data");
  const std::set<std::string> taken = parameters_to_take(plan, job.rank());
  const std::set<std::string> required = wanted_by_any(plan);
  for (const TensorName& name : keys.agree_on(tensors_to_compare(plan, *own))) {
    keys.show_progress(name);
    repair_tensor(votes, name, find_tensor(*own, name), taken.contains(name.first),
                  required.contains(name.first));
  }
  for (const bool are_statistics : {true, false}) {
    repair_buffers(*among, is_donor, replaceable_buffers(buffers, are_statistics), scales,
                   plan.wanted.contains(job.rank()));
  }
}

std::optional<std::string> repair(const Communicator& job,
                                  const c10::intrusive_ptr<c10d::Store>& store,
                                  const RepairPlan& plan, const RepairedTensors& own,
                                  const NamedTensors& buffers, const BufferScales& scales) {
  const auto connect = [&](const std::vector<int>& team) {
    return connect_team(job, c10::make_intrusive<c10d::PrefixStore>(plan.key() + "/team", store),
                        team);
  };
  try {
    repair_or_throw(job, store, plan, &own, buffers, scales, {connect});
    return std::nullopt;
  } catch (const std::exception& error) {
    return message_of(error);
  }
}

}  // namespace byzccl::torch::replicas
