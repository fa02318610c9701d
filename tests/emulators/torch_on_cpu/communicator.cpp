// SPDX-License-Identifier: MIT
// The calls of nccl.h that create and end communicators among processes, and the functions by
// which tests inspect and break them.

#include "torch_on_cpu/communicator.hpp"

#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <random>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include "cuda_on_cpu/capture.hpp"

using torch_on_cpu::Mesh;

namespace {

ncclResult_t connect(const std::shared_ptr<Mesh>& mesh, Mesh::Member own, int size, bool blocking) {
  std::thread thread([=] { mesh->connect(own, size); });
  blocking ? thread.join() : thread.detach();
  return blocking ? ncclSuccess : ncclInProgress;
}

bool is_blocking(const ncclConfig_t* config, bool otherwise) {
  const bool is_set = config != nullptr && config->blocking != NCCL_CONFIG_UNDEF_INT;
  return is_set ? config->blocking != 0 : otherwise;
}

/// Tests see only the non-blocking communicators, which are byzccl's and not torch's.
struct NonBlocking {
  std::mutex mutex;
  std::vector<ncclComm_t> open;
  std::atomic<bool> report_lost_peers = false;
  std::atomic<bool> lack_memory = false;
  std::atomic<int> calls = 0;
  /// See torch_on_cpu_break_call().
  int broken_call = 0;
  int broken_result = 0;
  std::chrono::milliseconds broken_delay{};
};

NonBlocking& non_blocking() {
  static auto& all = *new NonBlocking;  // An abort may end after main().
  return all;
}

/// Counts a call, and breaks it if a test has asked for that.
void count_call(ncclComm& comm) {
  NonBlocking& all = non_blocking();
  if (comm.blocking || ++all.calls != all.broken_call) return;
  std::this_thread::sleep_for(all.broken_delay);
  if (all.broken_result < 0) std::raise(SIGKILL);
  comm.error = static_cast<ncclResult_t>(all.broken_result);
}

ncclComm_t create(std::shared_ptr<Mesh> mesh, const ncclConfig_t* config, bool blocks_by_default) {
  auto* const comm = new ncclComm{std::move(mesh), is_blocking(config, blocks_by_default)};
  if (comm->blocking) return comm;
  if (config != nullptr && config->maxCTAs > 0) comm->max_ctas = config->maxCTAs;
  const std::lock_guard lock(non_blocking().mutex);
  return non_blocking().open.emplace_back(comm);
}

}  // namespace

/// From now on, a closed connection is an ncclRemoteError, as over sockets. Otherwise the call
/// waits, as over NVLink.
extern "C" void torch_on_cpu_report_lost_peers() { non_blocking().report_lost_peers = true; }

/// From now on, a communicator fails when it needs the buffers of a collective.
extern "C" void torch_on_cpu_exhaust_memory() { non_blocking().lack_memory = true; }

/// The number of initializations, splits and launches so far.
extern "C" int torch_on_cpu_calls() { return non_blocking().calls; }

/// The k-th such call from now first waits for `delay_ms`. It then gives its communicator the error
/// `result`, which may be ncclSuccess, or kills the process if that is negative.
extern "C" void torch_on_cpu_break_call(int k, int result, int delay_ms) {
  NonBlocking& all = non_blocking();
  all.broken_call = all.calls + k;
  all.broken_result = result;
  all.broken_delay = std::chrono::milliseconds(delay_ms);
}

/// Closes the connection to `peer` in the newest communicator.
extern "C" void torch_on_cpu_cut_connection(int peer) {
  const std::lock_guard lock(non_blocking().mutex);
  non_blocking().open.back()->mesh->cut(peer);
}

/// Returns a line for each communicator, which must be idle: its maxCTAs, the number of its peers
/// in sends and receives, and whether it has run a collective.
extern "C" const char* torch_on_cpu_communicators() {
  thread_local std::string text;
  text.clear();
  const std::lock_guard lock(non_blocking().mutex);
  for (const ncclComm* const comm : non_blocking().open) {
    text += std::to_string(comm->max_ctas) + " " + std::to_string(comm->peers.size()) +
            (comm->has_collectives ? " 1\n" : " 0\n");
  }
  return text.c_str();
}

ncclResult_t torch_on_cpu::refuse(const char* why) {
  std::fprintf(stderr, "torch_on_cpu: NCCL: %s\n", why);
  return ncclInvalidUsage;
}

ncclResult_t ncclComm::state() const {
  if (error != ncclSuccess) return error;
  if (!blocking) {
    if (non_blocking().lack_memory && has_collectives) return ncclUnhandledCudaError;
    if (non_blocking().report_lost_peers && mesh->lost_peer() >= 0) return ncclRemoteError;
  }
  const bool is_ready = mesh->is_connected() && (!last_part || last_part->is_connected());
  return is_ready ? ncclSuccess : ncclInProgress;
}

ncclResult_t ncclComm::launch(const char* call, cudaStream_t stream,
                              std::function<void(Mesh&)> work) {
  has_collectives = has_collectives || !std::string_view(call).starts_with("ncclSend");
  count_call(*this);
  const ncclResult_t now = state();
  if (now == ncclInProgress) return torch_on_cpu::refuse("the communicator is still connecting");
  if (now != ncclSuccess) return now;
  cuda_on_cpu::note(call);
  std::shared_future<void> earlier;
  // Its destruction releases the next call, also if a failed stream has skipped this one.
  const auto turn = std::make_shared<std::promise<void>>();
  // A graph's nodes run one at a time, and in the same order on all ranks.
  if (!cuda_on_cpu::is_captured(stream)) earlier = std::exchange(last_call, turn->get_future());
  const cudaError_t enqueued =
      cuda_on_cpu::enqueue(stream, [ranks = mesh, body = std::move(work), earlier, turn] {
        if (earlier.valid()) earlier.wait();
        body(*ranks);
      });
  return enqueued == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t ncclGetVersion(int* version) {
  const char* const other = std::getenv("TORCH_ON_CPU_NCCL_VERSION");
  *version = other != nullptr ? std::stoi(other) : NCCL_VERSION_CODE;
  return ncclSuccess;
}

const char* ncclGetErrorString(ncclResult_t result) {
  if (result == ncclRemoteError) return "remote error";
  if (result == ncclUnhandledCudaError) return "CUDA error";
  return result == ncclSuccess ? "no error" : "the emulator has printed the reason";
}

const char* ncclGetLastError(ncclComm_t comm) {
  if (non_blocking().lack_memory) return "out of memory";
  if (comm == nullptr || comm->state() != ncclRemoteError) return "";
  thread_local std::string text;
  text = "connection closed by peer-" + std::to_string(comm->mesh->lost_peer());
  return text.c_str();
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  std::snprintf(id->internal, sizeof id->internal, "torch_on_cpu/%08x%08x", random(), random());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t* config) {
  *comm = create(std::make_shared<Mesh>(id.internal), config, true);
  count_call(**comm);
  return connect((*comm)->mesh, {.rank = rank}, size, (*comm)->blocking);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* part,
                           ncclConfig_t* config) {
  if (comm->state() != ncclSuccess) return torch_on_cpu::refuse("the parent is still connecting");
  cuda_on_cpu::note("ncclCommSplit");
  count_call(*comm);
  const Mesh& parent = *comm->mesh;
  const std::string name = parent.name() + "." + std::to_string(comm->splits++);
  comm->last_part = std::make_shared<Mesh>(name);
  *part = color == NCCL_SPLIT_NOCOLOR ? nullptr : create(comm->last_part, config, comm->blocking);
  return connect(comm->last_part, {parent.rank(), color, key}, parent.size(), comm->blocking);
}

ncclResult_t ncclCommFinalize(ncclComm_t /*comm*/) { return ncclSuccess; }

/// Calls that are still enqueued keep the connections.
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  {
    const std::lock_guard lock(non_blocking().mutex);
    std::erase(non_blocking().open, comm);
  }
  delete comm;
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm != nullptr) comm->mesh->abort();
  return ncclCommDestroy(comm);
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  *error = comm->state();
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* count) {
  *count = comm->mesh->size();
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->mesh->rank();
  return ncclSuccess;
}

ncclResult_t ncclCommCuDevice(ncclComm_t comm, int* device) {
  *device = comm->device;
  return ncclSuccess;
}
