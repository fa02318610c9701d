// SPDX-License-Identifier: MIT
// The calls of nccl.h that move messages.

#include <nccl.h>

#include <cstdio>
#include <thread>
#include <utility>
#include <vector>

#include "cuda_on_cpu/nccl_comm.hpp"

namespace cuda_on_cpu {

ncclResult_t refuse(ncclResult_t result, const char* why) {
  std::fprintf(stderr, "cuda_on_cpu: NCCL: %s\n", why);
  return result;
}

}  // namespace cuda_on_cpu

namespace {

using cuda_on_cpu::Group;
using cuda_on_cpu::Message;
using cuda_on_cpu::refuse;

/// The calls that this thread has gathered since ncclGroupStart().
struct Gathered {
  int depth = 0;
  ncclResult_t error = ncclSuccess;
  ncclComm_t comm = nullptr;
  Group group;
  std::vector<std::pair<ncclComm_t, Group>> sums;
};
thread_local Gathered gathered;

ncclResult_t gather(ncclComm_t comm, const Message& message, cudaStream_t stream) {
  if (const ncclResult_t state = comm->ready("ncclSend or ncclRecv"); state != ncclSuccess) {
    return state;
  }
  if (message.peer < 0 || message.peer >= comm->clique->size() || message.peer == comm->rank) {
    return refuse(ncclInvalidArgument, "no such peer, or the rank itself");
  }
  if (message.data == nullptr && message.bytes > 0) {
    return refuse(ncclInvalidArgument, "a message has no buffer");
  }
  if (!gathered.group.messages.empty() &&
      (gathered.comm != comm || gathered.group.stream != stream)) {
    return refuse(ncclInvalidUsage, "a group of two communicators or streams");
  }
  gathered.comm = comm;
  gathered.group.stream = stream;
  gathered.group.messages.push_back(message);
  return ncclSuccess;
}

/// A message outside a group is a group of its own.
ncclResult_t add(ncclComm_t comm, const Message& message, cudaStream_t stream) {
  if (comm == nullptr) return ncclInvalidArgument;
  ncclGroupStart();
  const ncclResult_t added = gather(comm, message, stream);
  if (added != ncclSuccess) gathered.error = added;
  const bool alone = gathered.depth == 1;
  const ncclResult_t ended = ncclGroupEnd();
  return alone ? ended : added;
}

}  // namespace

ncclResult_t cuda_on_cpu::launch_or_defer(ncclComm_t comm, Group sum) {
  if (gathered.depth == 0) return comm->launch(std::move(sum));
  gathered.sums.emplace_back(comm, std::move(sum));
  return ncclSuccess;
}

ncclResult_t ncclGroupStart() {
  ++gathered.depth;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (gathered.depth == 0) return refuse(ncclInvalidUsage, "ncclGroupEnd without ncclGroupStart");
  if (--gathered.depth > 0) return ncclSuccess;
  Gathered all = std::exchange(gathered, {});
  if (all.error != ncclSuccess) return all.error;
  for (auto& [comm, sum] : all.sums) {
    ncclResult_t state = comm->launch(std::move(sum));
    for (; state == ncclInProgress; state = comm->poll()) std::this_thread::yield();
    if (state != ncclSuccess) return state;
  }
  return all.comm == nullptr ? ncclSuccess : all.comm->launch(std::move(all.group));
}

ncclResult_t ncclSend(const void* data, std::size_t count, ncclDataType_t, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return add(comm, {true, peer, const_cast<void*>(data), count}, stream);
}

ncclResult_t ncclRecv(void* data, std::size_t count, ncclDataType_t, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return add(comm, {false, peer, data, count}, stream);
}

ncclResult_t ncclAllGather(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  const auto row = [&](int rank) { return static_cast<std::byte*>(to) + rank * count; };
  if (comm == nullptr || type != ncclInt8 || from != row(comm->rank)) {
    return refuse(ncclInvalidArgument, "the emulator gathers only bytes, and only in place");
  }
  ncclGroupStart();
  for (int peer = 0; peer < comm->clique->size(); ++peer) {
    if (peer == comm->rank) continue;
    add(comm, {true, peer, row(comm->rank), count, nullptr, true}, stream);
    add(comm, {false, peer, row(peer), count, nullptr, true}, stream);
  }
  return ncclGroupEnd();
}
