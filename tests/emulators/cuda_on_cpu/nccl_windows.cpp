// SPDX-License-Identifier: MIT
#include "cuda_on_cpu/nccl_windows.hpp"

#include <atomic>
#include <cstddef>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "cuda_on_cpu/nccl_comm.hpp"
#include "cuda_on_cpu/runtime.hpp"

namespace {

using cuda_on_cpu::Clique;
using cuda_on_cpu::refuse;

struct Block {
  void* memory = nullptr;
  std::size_t bytes = 0;

  ~Block() { cuda_on_cpu::release(memory); }
};

/// The windows that the ranks of a communicator have registered together.
struct Round {
  std::vector<std::shared_ptr<Block>> blocks;  // by rank; null: not registered yet
  int here = 0;
};

struct Windows {
  std::mutex mutex;
  std::map<void*, std::shared_ptr<Block>> allocated;
  /// The rounds of each communicator. A round is null once all ranks have registered.
  std::map<std::weak_ptr<Clique>, std::deque<std::shared_ptr<Round>>, std::owner_less<>> rounds;
};

Windows& windows() {
  static auto& the_windows = *new Windows;  // never destroyed: an abort may end after main
  return the_windows;
}

std::atomic<int> open_count{0};

}  // namespace

struct ncclWindow_vidmem {
  std::shared_ptr<Round> round;
  int device = 0;
  // The memory that an isolated rank accesses instead of its peers'.
  std::vector<std::byte> nowhere;
};

cuda_on_cpu::NcclWindows& cuda_on_cpu::nccl_windows() {
  static NcclWindows the_settings;
  return the_settings;
}

int cuda_on_cpu::open_nccl_windows() { return open_count; }

ncclResult_t ncclMemAlloc(void** memory, std::size_t bytes) {
  if (cuda_on_cpu::allocate(memory, bytes) != cudaSuccess) return ncclUnhandledCudaError;
  const std::lock_guard lock(windows().mutex);
  windows().allocated[*memory] = std::shared_ptr<Block>(new Block{*memory, bytes});
  return ncclSuccess;
}

ncclResult_t ncclMemFree(void* memory) {
  const std::lock_guard lock(windows().mutex);
  return windows().allocated.erase(memory) == 1
             ? ncclSuccess
             : refuse(ncclInvalidArgument, "memory that ncclMemAlloc did not give");
}

ncclResult_t ncclCommWindowRegister(ncclComm_t comm, void* memory, std::size_t bytes,
                                    ncclWindow_t* window, int flags) {
  if (const ncclResult_t state = comm->ready("ncclCommWindowRegister"); state != ncclSuccess) {
    return state;
  }
  *window = nullptr;
  if (!cuda_on_cpu::nccl_windows().symmetric) return ncclSuccess;
  const std::lock_guard lock(windows().mutex);
  const auto block = windows().allocated.find(memory);
  if (block == windows().allocated.end() || block->second->bytes < bytes ||
      flags != NCCL_WIN_DEFAULT) {
    return refuse(ncclInvalidArgument, "the emulator has only default windows of ncclMemAlloc");
  }
  if (cuda_on_cpu::nccl_windows().refuses == comm->rank) return ncclUnhandledCudaError;
  // The rank's k-th window is matched with the k-th window of every other rank.
  auto& rounds = windows().rounds[comm->clique];
  const auto rank = static_cast<std::size_t>(comm->rank);
  std::size_t k = 0;
  while (k < rounds.size() && (!rounds[k] || rounds[k]->blocks[rank])) ++k;
  if (k == rounds.size()) {
    rounds.push_back(std::make_shared<Round>());
    rounds.back()->blocks.resize(static_cast<std::size_t>(comm->clique->size()));
  }
  const std::shared_ptr<Round> round = rounds[k];
  round->blocks[rank] = block->second;
  if (++round->here == comm->clique->size()) rounds[k] = nullptr;  // the windows now own the round
  const std::size_t lost = cuda_on_cpu::nccl_windows().isolated == comm->rank ? bytes : 0;
  return comm->begin_other([=, device = comm->device, size = comm->clique->size()] {
    const std::lock_guard also_lock(windows().mutex);
    if (round->here < size) return false;
    *window = new ncclWindow_vidmem{round, device, std::vector<std::byte>(lost)};
    ++open_count;
    return true;
  });
}

ncclResult_t ncclCommWindowDeregister(ncclComm_t comm, ncclWindow_t window) {
  if (const ncclResult_t state = comm->ready("ncclCommWindowDeregister"); state != ncclSuccess) {
    return state;
  }
  const std::lock_guard lock(windows().mutex);
  delete window;
  --open_count;
  return ncclSuccess;
}

/// Yields null if the peer's memory is inaccessible. This function was added in NCCL 2.29.
extern "C" ncclResult_t ncclGetPeerDevicePointer(ncclWindow_t window, std::size_t offset, int peer,
                                                 void** pointer) {
  const std::lock_guard lock(windows().mutex);
  void* memory = window->round->blocks[static_cast<std::size_t>(peer)]->memory;
  if (!window->nowhere.empty()) memory = window->nowhere.data();
  const bool reached =
      cuda_on_cpu::machine().peers_reach && cuda_on_cpu::reaches(window->device, memory);
  *pointer = reached ? static_cast<std::byte*>(memory) + offset : nullptr;
  return ncclSuccess;
}
