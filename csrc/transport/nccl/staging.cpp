// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/staging.hpp"

#include <algorithm>
#include <bit>
#include <mutex>
#include <utility>

namespace byzccl::nccl {
namespace {

constexpr std::size_t kSmallest = 1024;

std::size_t capacity_for(std::size_t bytes) { return std::bit_ceil(std::max(bytes, kSmallest)); }

/// Pinned memory is reused by later communicators and never freed. cudaFreeHost() waits for all
/// kernels of the process, and one of those may be waiting for the caller's next collective.
std::shared_ptr<void> pin(std::size_t bytes) {
  struct Pool {
    std::mutex mutex;
    std::multimap<std::size_t, void*> unused;  // by size
  };
  static Pool& pool = *new Pool;
  void* memory = nullptr;
  {
    const std::lock_guard lock(pool.mutex);
    if (const auto block = pool.unused.extract(bytes)) memory = block.mapped();
  }
  if (memory == nullptr) {
    const cuda::BesideCaptures beside;
    cuda::check(cudaHostAlloc(&memory, bytes, cudaHostAllocDefault), "cudaHostAlloc");
  }
  return {memory, [bytes](void* block) {
            const std::lock_guard lock(pool.mutex);
            pool.unused.emplace(bytes, block);
          }};
}

}  // namespace

Staging::Place Staging::take(std::size_t bytes) {
  const std::size_t capacity = capacity_for(bytes);
  std::vector<Place>& places = free_[capacity];
  if (!places.empty()) {
    Place place = std::move(places.back());
    places.pop_back();
    return place;
  }
  const cuda::DeviceScope scope(streams_->device());
  return {pin(capacity), cuda::allocate(capacity, streams_->comm())};
}

void Staging::give_back(std::size_t bytes, Place place) {
  free_[capacity_for(bytes)].push_back(std::move(place));
}

}  // namespace byzccl::nccl
