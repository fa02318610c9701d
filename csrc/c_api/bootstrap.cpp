// SPDX-License-Identifier: MIT
#include "csrc/c_api/bootstrap.hpp"

#include <algorithm>
#include <byzccl/threat.hpp>
#include <chrono>
#include <cstddef>
#include <exception>
#include <functional>
#include <list>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "csrc/path/resolve.hpp"
#include "csrc/rule/registry.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "csrc/transport/nccl/comm.hpp"

namespace byzccl::c_api {
namespace {

// The ranks sum one float for each byte of the id, and one for each rank's configuration. Only one
// rank contributes to each, so the sums are exact.
constexpr std::size_t kIdBytes = sizeof(UniqueId);
constexpr float kNoSetup = -1;

void read_config(const byzcclConfig_t* config, Setup& setup) {
  BYZCCL_CHECK(config != nullptr, "config is NULL");
  BYZCCL_CHECK(config->magic == BYZCCL_CONFIG_MAGIC,
               "config was not initialized with BYZCCL_CONFIG_INITIALIZER");
  const bool is_version_1 =
      config->version == 1 && config->size == offsetof(byzcclConfig_t, against);
  BYZCCL_CHECK(is_version_1 || (config->version == 2 && config->size == sizeof *config),
               "config has version ", config->version, " and ", config->size,
               " bytes, but this library has version 2");
  BYZCCL_CHECK(config->timeoutMs >= 0, "timeoutMs must not be negative, got ", config->timeoutMs);
  const char* const against = is_version_1 ? nullptr : config->against;
  CommunicatorOptions& options = setup.options;
  options.ranks_per_voter = config->ranksPerVoter;
  options.planned = true;
  if (against != nullptr) {
    BYZCCL_CHECK(config->ranksPerVoter >= 1, "ranksPerVoter must be at least 1, got ",
                 config->ranksPerVoter);
    Setting setting = setting_against(
        parse_threat(against),
        {.ranks = setup.size,
         .has_gpus = true,
         .ranks_per_voter = config->ranksPerVoter == 1 ? 0 : config->ranksPerVoter});
    options = std::move(setting.options);
    setup.rule = setting.rule;
    setup.ballot.checks_result = setting.checks_result;
    setup.ballot.lowers_f = setting.lowers_f && config->rule == nullptr;
    setup.ballot.widens = setting.widens && config->rule == nullptr;
  }
  if (config->timeoutMs > 0) options.timeout = std::chrono::milliseconds(config->timeoutMs);
  if (config->algorithm != nullptr) options.algorithm = parse_algorithm(config->algorithm);
  if (config->rule != nullptr) setup.rule = Rule::parse(config->rule);
  if (config->planned == 0 || is_registered(setup.rule.kind)) options.planned = false;
  setup.path = resolve(options, {.ranks = setup.size, .on_device = true});
  BYZCCL_CHECK(config->rule != nullptr || against != nullptr,
               R"-(config has no rule, such as "guarded_mean(f=1)", and `against` is NULL)-");
  check(setup.path, {.rule = &setup.rule});
  BYZCCL_CHECK(!plan(setup.rule, setup.path.voters).needs_previous, to_text(setup.rule),
               " needs the previous result, for which the C API has no argument");
}

/// The settings that all ranks must share.
std::string shared_settings(const Setup& setup) {
  return concat(to_text(setup.rule), ", ", to_text(setup.options.algorithm),
                ", ranksPerVoter = ", setup.options.ranks_per_voter,
                ", planned = ", setup.options.planned, ", integrity ",
                to_text(setup.options.integrity), ", check of sums ", setup.ballot.checks_result,
                ", rule of the recipe ", setup.ballot.widens);
}

/// A positive integer that a float holds exactly.
float fingerprint(const std::string& text) {
  return static_cast<float>(std::hash<std::string>()(text) % (std::size_t{1} << 23) + 1);
}

/// Waits for the work on `stream` until the deadline, and reports an error of `parent` meanwhile.
void await_stream(ncclComm_t parent, cudaStream_t stream, Deadline deadline) {
  cuda::Event done;
  done.record(stream);
  while (!done.reached()) {
    nccl::await(parent, "ncclAllReduce", {deadline});
    if (Clock::now() > deadline) {
      throw PeerError(PeerError::kAny, true, "some rank did not call byzcclCommInit in time");
    }
    pause_for(std::chrono::microseconds(100));
  }
}

/// Returns the sum of `values` over all ranks. Each rank's last value must be 1.
/// @param own  the index of this rank's configuration
std::vector<float> sum_over(ncclComm_t parent, std::vector<float> values, std::size_t own,
                            cudaStream_t stream, Deadline deadline) {
  const std::size_t count = values.size();
  const std::size_t bytes = count * sizeof(float);
  struct Buffers {
    std::vector<float> host;
    std::shared_ptr<void> device;
  };
  // After an exception the buffers are never freed, because the collective may still run.
  static std::mutex mutex;
  static auto& in_use = *new std::list<Buffers>;
  std::unique_lock lock(mutex);
  const auto buffers = in_use.insert(in_use.end(), {std::move(values), nullptr});
  lock.unlock();

  buffers->device = cuda::allocate(2 * bytes, stream);
  auto* const sent = static_cast<float*>(buffers->device.get());
  float* const sums = sent + count;
  cuda::check(cudaMemcpyAsync(sent, buffers->host.data(), bytes, cudaMemcpyHostToDevice, stream),
              "cudaMemcpyAsync");
  cuda::check(cudaMemsetAsync(sums, 0, bytes, stream), "cudaMemsetAsync");
  nccl::check(ncclAllReduce(sent, sums, count, ncclFloat32, ncclSum, parent, stream),
              "ncclAllReduce", parent);
  nccl::await(parent, "ncclAllReduce", {deadline});
  await_stream(parent, stream, deadline);
  // A copy to pageable memory blocks without a deadline, so it comes after the wait.
  cuda::check(cudaMemcpyAsync(buffers->host.data(), sums, bytes, cudaMemcpyDeviceToHost, stream),
              "cudaMemcpyAsync");
  cuda::synchronize(stream);
  if (buffers->host.back() == 0) {  // NCCL has deferred the collective.
    // It runs when the group ends, and then tells the ranks that called outside a group.
    cuda::check(
        cudaMemcpyAsync(sent + own, &kNoSetup, sizeof kNoSetup, cudaMemcpyHostToDevice, stream),
        "cudaMemcpyAsync");
    throw InvalidUsage("byzcclCommInit was called between ncclGroupStart and ncclGroupEnd");
  }

  Buffers finished = std::move(*buffers);
  lock.lock();
  in_use.erase(buffers);
  return std::move(finished.host);
}

}  // namespace

Setup bootstrap(ncclComm_t parent, const byzcclConfig_t* config, cudaStream_t stream) {
  BYZCCL_CHECK(parent != nullptr, "parent is NULL");
  Setup setup;
  nccl::check(ncclCommUserRank(parent, &setup.rank), "ncclCommUserRank", parent);
  nccl::check(ncclCommCount(parent, &setup.size), "ncclCommCount", parent);
  nccl::check(ncclCommCuDevice(parent, &setup.device), "ncclCommCuDevice", parent);
  const cuda::DeviceScope scope(setup.device);
  if (cuda::capture_of(stream) != 0)
    throw InvalidUsage("a CUDA graph cannot capture byzcclCommInit");
  const cuda::BesideCaptures beside;

  std::exception_ptr error;
  float own = kNoSetup;
  try {
    read_config(config, setup);
    if (setup.rank == 0) setup.id = unique_id();
    own = fingerprint(shared_settings(setup));
  } catch (const Error&) {
    error = std::current_exception();
  }
  std::vector<float> values(kIdBytes + static_cast<std::size_t>(setup.size) + 1);
  std::ranges::transform(setup.id, values.begin(),
                         [](std::byte byte) { return static_cast<float>(byte); });
  const std::size_t own_index = kIdBytes + setup.rank;
  values[own_index] = own;
  values.back() = 1;
  values =
      sum_over(parent, std::move(values), own_index, stream, Clock::now() + setup.options.timeout);

  if (error) std::rethrow_exception(error);
  for (int rank = 0; rank < setup.size; ++rank) {
    const float theirs = values[kIdBytes + rank];
    if (theirs == kNoSetup) throw MismatchError(concat("byzcclCommInit failed on rank ", rank));
    if (theirs != own) {
      throw MismatchError(concat("rank ", rank, " has another configuration than rank ", setup.rank,
                                 ", which has ", shared_settings(setup)));
    }
  }
  std::transform(values.begin(), values.begin() + kIdBytes, setup.id.begin(),
                 [](float value) { return static_cast<std::byte>(static_cast<int>(value)); });
  return setup;
}

}  // namespace byzccl::c_api
