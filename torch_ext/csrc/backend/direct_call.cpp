// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/backend/direct_call.hpp"

#include <algorithm>
#include <atomic>
#include <byzccl/launcher.hpp>
#include <byzccl/subgroups.hpp>
#include <chrono>
#include <cmath>
#include <limits>
#include <list>
#include <mutex>
#include <torch/csrc/distributed/c10d/GroupRegistry.hpp>
#include <tuple>
#include <utility>
#include <vector>

#include "csrc/base/environment.hpp"
#include "csrc/rule/job_setting.hpp"
#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/tensor/refusal.hpp"

namespace byzccl::torch {
namespace {

using GroupPointer = c10::intrusive_ptr<c10d::ProcessGroup>;

class OwnedCommunicator final : public KeptCommunicator {
 public:
  explicit OwnedCommunicator(std::shared_ptr<Communicator> owned) : owned_(std::move(owned)) {}
  std::shared_ptr<Communicator> open() override { return owned_; }

 private:
  const std::shared_ptr<Communicator> owned_;
};

class KeptCommunicators {
 public:
  using Key = std::tuple<Algorithm, std::chrono::milliseconds, Integrity, bool, double,
                         std::optional<std::uint64_t>, int, Fused, bool, bool, at::Device, bool>;

  /// It is never destroyed, because threads may use it at exit.
  static KeptCommunicators& instance() {
    static auto& all = *new KeptCommunicators;
    return all;
  }

  static Key key_of(const CommunicatorOptions& options, at::Device device, bool survives) {
    return {options.algorithm,
            options.timeout,
            options.integrity,
            options.tests_results,
            options.audit_rate,
            options.sketch_seed,
            options.ranks_per_voter,
            options.fused,
            options.planned,
            options.prefers_plans,
            device,
            survives};
  }

  std::shared_ptr<KeptCommunicator> find(const GroupPointer& group, const Key& key) {
    drop([](const Entry& entry) { return entry.group.expired(); });
    const std::lock_guard lock(mutex_);
    for (const Entry& entry : entries_) {
      if (entry.key == key && entry.group.lock() == group) return entry.kept;
    }
    return nullptr;
  }

  void put(const GroupPointer& group, const Key& key, std::shared_ptr<KeptCommunicator> kept) {
    drop([&](const Entry& entry) { return entry.key == key && entry.group.lock() == group; });
    const std::lock_guard lock(mutex_);
    entries_.push_back({c10::weak_intrusive_ptr<c10d::ProcessGroup>(group), key, std::move(kept)});
  }

  void forget(const GroupPointer& group) {
    drop([&](const Entry& entry) { return entry.group.expired() || entry.group.lock() == group; });
  }

 private:
  struct Entry {
    c10::weak_intrusive_ptr<c10d::ProcessGroup> group;
    Key key;
    std::shared_ptr<KeptCommunicator> kept;
  };

  template <class Predicate>
  void drop(const Predicate& is_dropped) {
    std::list<Entry> dropped;  // They are closed without the lock.
    const std::lock_guard lock(mutex_);
    for (auto next = entries_.begin(); next != entries_.end();) {
      const auto entry = next++;
      if (is_dropped(*entry)) dropped.splice(dropped.end(), entries_, entry);
    }
  }

  std::mutex mutex_;
  std::list<Entry> entries_;
};

std::atomic<const DirectHost*>& host_in_use() {
  static const auto& for_cpp = *new DirectHost;  // Threads may use it at exit.
  static std::atomic<const DirectHost*> host{&for_cpp};
  return host;
}

/// That of the CPU's backend comes first, because the hosts' messages are what a timeout limits.
std::chrono::milliseconds timeout_of_group(c10d::ProcessGroup& group) {
  const std::vector<at::Device> devices = group.getDeviceTypes();
  const bool has_cpu = std::ranges::any_of(devices, &at::Device::is_cpu);
  if (devices.empty()) return kProcessGroupDefaultTimeout;
  try {
    const auto backend = group.getBackend(has_cpu ? at::kCPU : devices.front().type());
    const auto options = backend->getBackendOptions();
    return options ? options->timeout : kProcessGroupDefaultTimeout;
  } catch (const c10::Error&) {  // Not every backend has options.
    return kProcessGroupDefaultTimeout;
  }
}

std::chrono::milliseconds direct_timeout(std::optional<double> given, c10d::ProcessGroup& group) {
  using Seconds = std::chrono::duration<double>;
  constexpr double kLongest = std::numeric_limits<int>::max();
  const double seconds = given ? *given : Seconds(timeout_of_group(group)).count();
  BYZCCL_CHECK(seconds >= 0.001, "timeout must be at least 1 ms, got ", seconds, " s");
  return std::chrono::milliseconds(std::llround(std::min(seconds * 1000, kLongest)));
}

/// Resolves the keywords as robustify does. A call has no history, which a recipe's filter needs.
JobSetting direct_setting(const DirectKeywords& given, c10d::ProcessGroup& group) {
  JobOptions job{.planned = given.planned.value_or(false), .history = false};
  if (given.against) {
    job.against = parse_threat(*given.against);
  } else {
    job.rule = Rule();  // No option depends on the rule, so ranks that differ in it still meet.
  }
  const std::string preset = given.against ? "" : environment_variable("BYZCCL_ALGORITHM");
  if (given.algorithm || !preset.empty()) {
    job.algorithm = parse_algorithm(given.algorithm.value_or(preset));
  }
  if (given.integrity) job.integrity = parse_integrity(*given.integrity);
  const std::int64_t seed = given.sketch_seed.value_or(0);
  BYZCCL_CHECK(seed >= 0, "sketch_seed must not be negative, got ", seed);
  job.sketch_seed = given.sketch_seed;
  const int ranks = group.getSize();
  const std::int64_t together = given.ranks_per_voter.value_or(1);
  BYZCCL_CHECK(together == kRanksOfNode || (together >= 1 && together <= kMaxVectors),
               "ranks_per_voter must be from 1 to ", kMaxVectors, ", got ", together);
  const int known = given.ranks_per_voter ? std::max(0, static_cast<int>(together)) : 0;
  // Each call comes here, so it reads the launcher's variables only if voters may be whole nodes.
  const int per_node = given.against && ranks > kMaxVectors ? launched_ranks_per_node() : 1;
  JobSetting chosen =
      resolve_job(job, {.ranks = ranks, .ranks_per_node = per_node, .ranks_per_voter = known});

  CommunicatorOptions& options = chosen.setting.options;
  if (given.ranks_per_voter) options.ranks_per_voter = static_cast<int>(together);
  options.timeout = direct_timeout(given.timeout, group);
  options.tests_results = !given.integrity;
  options.prefers_plans = !given.planned && !given.survive.value_or(false);
  BYZCCL_CHECK(!given.audit_rate || options.integrity == Integrity::kAudited,
               "audit_rate needs integrity=\"audited\": nothing else audits");
  options.audit_rate = given.audit_rate.value_or(options.audit_rate);
  BYZCCL_CHECK(!given.sketch_seed || options.algorithm == Algorithm::kSketched,
               "sketch_seed needs algorithm=\"sketched\": no other has a seed");
  return chosen;
}

/// Most threads repeat one rule, whose text takes longer to parse than the rest of a call.
const Rule& parse_repeated_rule(std::string_view text) {
  thread_local std::optional<std::pair<std::string, Rule>> latest;
  if (!latest || latest->first != text) latest = {std::string(text), Rule::parse(text)};
  return latest->second;
}

/// Returns step(). Too few survivors for one rule leave the communicator usable for another.
template <class Step>
auto noting_failure(KeptCommunicator& kept, const Step& step) {
  try {
    return step();
  } catch (const QuorumLostError&) {
    throw;
  } catch (const TransportError& error) {
    kept.note_failure(error);
    throw;
  }
}

}  // namespace

std::shared_ptr<KeptCommunicator> DirectHost::connect(const GroupPointer& group,
                                                      CommunicatorOptions options,
                                                      at::Device device, bool survives) const {
  options.warn = [](const std::string& text) { TORCH_WARN("byzccl: ", text); };
  const std::shared_ptr made = make_communicator(group, std::move(options), device);
  if (survives) survive(made, group);
  return std::make_shared<OwnedCommunicator>(made);
}

const DirectHost& DirectHost::current() { return *host_in_use(); }
void DirectHost::use(const DirectHost& host) { host_in_use() = &host; }

GroupPointer group_named(std::string_view name) {
  try {
    return c10d::resolve_process_group(std::string(name));
  } catch (const c10::Error&) {
    constexpr std::size_t kShown = 80;
    throw InvalidArgument(concat("there is no process group named \"", name.substr(0, kShown),
                                 "\"; in C++, name one with c10d::register_process_group()"));
  }
}

DirectCall::DirectCall(const GroupPointer& group, const DirectKeywords& keywords,
                       at::Device device) {
  // The CPU's communicator reports an unsupported device to all ranks.
  if (!device.is_cuda()) device = at::kCPU;
  const auto [setting, against] = direct_setting(keywords, *group);
  const bool survives = keywords.survive.value_or(false);
  KeptCommunicators& all = KeptCommunicators::instance();
  const auto key = KeptCommunicators::key_of(setting.options, device, survives);
  kept_ = all.find(group, key);
  if (kept_) communicator_ = kept_->open();
  while (!communicator_) {
    kept_ = DirectHost::current().connect(group, setting.options, device, survives);
    if (!kept_) break;
    all.put(group, key, kept_);
    communicator_ = kept_->open();
  }
  if (against) recipe_ = setting.rule;
  // The size of a node is known only once the ranks have met.
  if (against && communicator_ && setting.options.ranks_per_voter == kRanksOfNode) {
    recipe_ =
        rule_against(*against, subgroups_of(communicator_->options(), group->getSize()).rows());
  }
  ballot_ = {.vote = {keywords.participating.value_or(true), keywords.weights},
             .weight_cap = keywords.weight_cap.value_or(kWeightCap),
             .enforce = keywords.enforce.value_or(true),
             .lowers_f = setting.lowers_f,
             .widens = setting.widens,
             .may_abstain = keywords.participating.has_value()};
}

Rule DirectCall::rule(std::optional<std::string_view> text) const {
  try {
    if (text) return parse_repeated_rule(*text);
    BYZCCL_CHECK(recipe_, "rule must be text or a byzccl.Rule unless `against` is given, got None");
    return *recipe_;
  } catch (const InvalidArgument& error) {
    if (communicator_) communicator_->refuse(error.what());
    throw;
  }
}

Ballot DirectCall::ballot_for(std::optional<std::string_view> rule) const {
  Ballot ballot = ballot_;
  ballot.widens = ballot.widens && !rule;
  return ballot;
}

Pending DirectCall::all_reduce(const at::Tensor& tensor, std::optional<std::string_view> rule,
                               const std::optional<at::Tensor>& previous) const {
  const Rule chosen = this->rule(rule);
  return noting_failure(*kept_, [&] {
    std::optional<at::Tensor> before;
    const at::Tensor real = refuse_on_error(*communicator_, [&] {
      if (previous) before = as_real(previous->contiguous());
      return as_real(tensor);
    });
    return communicator_->all_reduce(real, chosen, before, ballot_for(rule));
  });
}

Pending DirectCall::reduce_scatter(const at::Tensor& out, const at::Tensor& tensor,
                                   std::optional<std::string_view> rule) const {
  return communicator_->reduce_scatter(as_real(out), as_real(tensor), this->rule(rule),
                                       ballot_for(rule));
}

void wait_for(KeptCommunicator& kept, Pending& pending) {
  noting_failure(kept, [&] { kept.wait(pending); });
}

void forget(const GroupPointer& group) { KeptCommunicators::instance().forget(group); }

}  // namespace byzccl::torch
