// SPDX-License-Identifier: MIT
// The calls of nccl.h that create and end communicators among processes.

#include "torch_on_cpu/communicator.hpp"

#include <cstdio>
#include <cstdlib>
#include <random>
#include <string>
#include <thread>
#include <utility>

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

}  // namespace

ncclResult_t torch_on_cpu::refuse(const char* why) {
  std::fprintf(stderr, "torch_on_cpu: NCCL: %s\n", why);
  return ncclInvalidUsage;
}

ncclResult_t ncclComm::state() const {
  const bool is_ready = mesh->is_connected() && (!last_part || last_part->is_connected());
  return is_ready ? ncclSuccess : ncclInProgress;
}

ncclResult_t ncclComm::launch(const char* call, cudaStream_t stream,
                              std::function<void(Mesh&)> work) {
  if (state() != ncclSuccess) return torch_on_cpu::refuse("the communicator is still connecting");
  cuda_on_cpu::note(call);
  std::shared_future<void> earlier;
  // Its destruction releases the next call, also if a failed stream has skipped this one.
  const auto turn = std::make_shared<std::promise<void>>();
  // A graph's nodes run one at a time, and in the same order on all ranks.
  if (!cuda_on_cpu::is_captured(stream)) earlier = std::exchange(last_call, turn->get_future());
  const cudaError_t error =
      cuda_on_cpu::enqueue(stream, [ranks = mesh, body = std::move(work), earlier, turn] {
        if (earlier.valid()) earlier.wait();
        body(*ranks);
      });
  return error == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t ncclGetVersion(int* version) {
  const char* const other = std::getenv("TORCH_ON_CPU_NCCL_VERSION");
  *version = other != nullptr ? std::stoi(other) : NCCL_VERSION_CODE;
  return ncclSuccess;
}

const char* ncclGetErrorString(ncclResult_t result) {
  return result == ncclSuccess ? "no error" : "the emulator has printed the reason";
}

const char* ncclGetLastError(ncclComm_t /*comm*/) { return ""; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  std::snprintf(id->internal, sizeof id->internal, "torch_on_cpu/%08x%08x", random(), random());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t* config) {
  *comm = new ncclComm{std::make_shared<Mesh>(id.internal), is_blocking(config, true)};
  return connect((*comm)->mesh, {.rank = rank}, size, (*comm)->blocking);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* part,
                           ncclConfig_t* config) {
  if (comm->state() != ncclSuccess) return torch_on_cpu::refuse("the parent is still connecting");
  cuda_on_cpu::note("ncclCommSplit");
  const Mesh& parent = *comm->mesh;
  const std::string name = parent.name() + "." + std::to_string(comm->splits++);
  comm->last_part = std::make_shared<Mesh>(name);
  *part = color == NCCL_SPLIT_NOCOLOR
              ? nullptr
              : new ncclComm{comm->last_part, is_blocking(config, comm->blocking)};
  return connect(comm->last_part, {parent.rank(), color, key}, parent.size(), comm->blocking);
}

ncclResult_t ncclCommFinalize(ncclComm_t /*comm*/) { return ncclSuccess; }

/// Calls that are still enqueued keep the connections.
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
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
