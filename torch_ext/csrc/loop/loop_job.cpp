// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_job.hpp"

#include <unistd.h>

#include <array>
#include <numeric>
#include <set>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include "csrc/base/environment.hpp"
#include "csrc/health/variables.hpp"
#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

constexpr std::chrono::seconds kMachinesTimeout{30};

c10::intrusive_ptr<c10d::Store> store_for_replica(
    const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  BYZCCL_CHECK(group && group->getStore(), "the group has no store, in which its ranks could meet");
  return next_store(group, group->getStore(), "byzccl/replica");
}

/// Expands a leading ~, and is not affected by a later change of the working directory.
std::optional<std::filesystem::path> absolute_path(const std::string& text) {
  if (text.empty()) return std::nullopt;
  return std::filesystem::absolute(expand_home(text));
}

health::Machine this_machine(at::Device device) {
  std::array<char, 256> name{};
  gethostname(name.data(), name.size() - 1);
  const std::string given = health::given_node_name();
  return {given.empty() ? name.data() : given,
          device.is_cuda() ? cuda_part(device).uuid(device) : ""};
}

/// The text comes from another rank, and goes into messages and the exclude file.
health::Machine parse_machine(std::string text) {
  constexpr std::size_t kMostLetters = 300;
  text.resize(std::min(text.size(), kMostLetters));
  std::ranges::replace_if(text, [](unsigned char each) { return each < ' ' || each == 0x7F; }, '?');
  const std::size_t space = std::min(text.find(' '), text.size());
  if (space == 0) return {"unknown host"};
  return {text.substr(0, space), text.substr(std::min(space + 1, text.size()))};
}

/// The logs that the living replicas of this process have from the environment, with their ranks,
/// which may be threads.
struct ClaimedLogs {
  std::mutex mutex;
  std::set<std::pair<int, std::filesystem::path>> paths;
};

ClaimedLogs& claimed_logs() {
  static auto& logs = *new ClaimedLogs;  // A replica may be destroyed while the process exits.
  return logs;
}

}  // namespace

LoopJob::LoopJob(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                 const DataParallelOptions& options, at::Device device)
    : rank_(group->getRank()),
      size_(group->getSize()),
      store_(store_for_replica(group)),
      warnings_(std::make_shared<WarningSink>(options.communicator)),
      posts_(timed_store("machines", std::min<std::chrono::milliseconds>(
                                         kMachinesTimeout, options.communicator.timeout))),
      settings_(health::resolve_settings(
          options.verify ? std::optional(options.verify->every) : std::nullopt, options.on_fault,
          options.enforce)) {
  if (settings_.verify_every != 0) {
    verify_ = options.verify.value_or(VerifierOptions());
    verify_->every = settings_.verify_every;
  }
  settings_.trusts_ranks = options.lowers_f || options.communicator.integrity == Integrity::kNone;
  if (options.enforce) settings_.exclude_file = absolute_path(options.exclude_file);
  const health::Machine own = machines_[rank_] = this_machine(device);
  try {
    StoreGather(*posts_, "", rank_, size_).post(own.host + " " + own.gpu);
  } catch (const Error&) {  // The communicator reports a store that has failed.
  }
  choose_log(options);  // last, because only the destructor gives the claim up
}

/// Two replicas of one rank must not mix their steps in the environment's log.
void LoopJob::choose_log(const DataParallelOptions& options) {
  log_ = absolute_path(options.log);
  if (log_) return;
  const std::optional<std::filesystem::path> shared =
      absolute_path(environment_variable("BYZCCL_LOG"));
  if (!shared) return;
  const std::lock_guard lock(claimed_logs().mutex);
  std::filesystem::path own = *shared;
  for (int number = 2; !claimed_logs().paths.emplace(rank_, own).second; ++number) {
    own = *shared;
    own.replace_extension(concat(".model", number, shared->extension().string()));
    shared_log_ = shared;
  }
  log_ = own;
  is_log_of_environment_ = true;
  has_claimed_log_ = true;
}

LoopJob::~LoopJob() { release_log(); }

void LoopJob::release_log() {
  const std::lock_guard lock(claimed_logs().mutex);
  if (std::exchange(has_claimed_log_, false)) claimed_logs().paths.erase({rank_, *log_});
}

c10::intrusive_ptr<c10d::Store> LoopJob::store(const char* prefix) const {
  return c10::make_intrusive<c10d::PrefixStore>(prefix, store_);
}

std::shared_ptr<TimedStore> LoopJob::timed_store(const char* prefix,
                                                 std::chrono::milliseconds limit) const {
  return std::make_shared<TimedStore>(store(prefix), limit, -1, /*may_connect=*/false);
}

health::Machine LoopJob::machine(int rank, bool reads_all) {
  const std::lock_guard lock(mutex_);
  if (machines_.contains(rank)) return machines_.at(rank);
  std::vector<int> ranks(reads_all ? size_ : 1);
  std::ranges::iota(ranks, reads_all ? 0 : rank);
  try {
    const auto texts = StoreGather(*posts_, "", rank_, size_).read(ranks);
    for (std::size_t i = 0; i < ranks.size(); ++i)
      machines_.try_emplace(ranks[i], parse_machine(texts[i].value_or("")));
    return machines_.at(rank);
  } catch (const Error&) {  // The store may have ended with its host. A later call tries again.
    return parse_machine("");
  }
}

}  // namespace byzccl::torch
