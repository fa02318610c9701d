// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/graph_staging.hpp"

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <map>
#include <optional>
#include <string_view>

#include "csrc/device/cuda/memory.hpp"

namespace byzccl::nccl {
namespace {

constexpr std::size_t kStagingAlignment = 256;

std::uintptr_t address_of(const Transfer& buffer) {
  return reinterpret_cast<std::uintptr_t>(buffer.data);
}

/// Buffers that overlap or adjoin, such as the chunks of a shard or one shard for several peers.
struct Region {
  std::uintptr_t begin = 0;
  std::size_t bytes = 0;
  std::vector<std::size_t> buffers = {};  ///< their indices, in the order of their addresses
};

/// @param sends  selects one direction, if it is set
std::vector<Region> regions_of(std::span<const Transfer> buffers, std::optional<bool> sends = {}) {
  std::multimap<std::uintptr_t, std::size_t> sorted;
  for (std::size_t i = 0; i < buffers.size(); ++i) {
    if (!sends || *sends == buffers[i].sends) sorted.emplace(address_of(buffers[i]), i);
  }
  std::vector<Region> regions;
  for (const auto& [begin, i] : sorted) {
    if (regions.empty() || begin > regions.back().begin + regions.back().bytes)
      regions.push_back({begin});
    Region& region = regions.back();
    region.bytes = std::max(region.bytes, begin - region.begin + buffers[i].bytes);
    region.buffers.push_back(i);
  }
  return regions;
}

}  // namespace

GraphStaging::~GraphStaging() {
  if (blocks_.empty()) return;
  const cuda::BesideCaptures beside(streams_->device());
  // After an abort, a network card may write the blocks for as long as the program keeps a graph.
  if (*streams_->aborted_word() != 0 || !streams_->is_idle()) cuda::keep_forever(blocks_);
  blocks_.clear();
}

bool GraphStaging::is_needed(cudaStream_t stream) const {
  if (!streams_->was_captured() || cuda::capture_of(stream) == 0) return false;
  const char* const registers = std::getenv("NCCL_GRAPH_REGISTER");
  return registers == nullptr || std::string_view(registers) != "0";
}

std::vector<Transfer> GraphStaging::place(std::span<const Transfer> buffers) {
  std::vector<std::size_t> offsets(buffers.size());
  std::size_t bytes = 0;
  for (const Region& region : regions_of(buffers)) {
    for (const std::size_t i : region.buffers)
      offsets[i] = bytes + (address_of(buffers[i]) - region.begin);
    bytes += (region.bytes / kStagingAlignment + 1) * kStagingAlignment;
  }
  std::byte* const block = reserve(bytes);
  std::vector<Transfer> staged(buffers.begin(), buffers.end());
  for (std::size_t i = 0; i < staged.size(); ++i) staged[i].data = block + offsets[i];
  return staged;
}

std::byte* GraphStaging::reserve(std::size_t bytes) {
  if (bytes > capacity_) {
    const std::size_t capacity = std::max(bytes, 2 * capacity_);
    const cuda::BesideCaptures beside;
    // An allocation on a captured stream would belong to that one graph.
    blocks_.push_back(cuda::allocate_from_pool(capacity, streams_->side()));
    cuda::synchronize(streams_->side());
    capacity_ = capacity;
  }
  return static_cast<std::byte*>(blocks_.back().get());
}

void GraphStaging::copy(std::span<const Transfer> buffers, std::span<const Transfer> staged,
                        bool sends, cudaStream_t stream) {
  for (const Region& region : regions_of(buffers, sends)) {
    if (region.bytes == 0) continue;
    void* const outside = buffers[region.buffers.front()].data;
    void* const inside = staged[region.buffers.front()].data;
    cuda::check(cudaMemcpyAsync(sends ? inside : outside, sends ? outside : inside, region.bytes,
                                cudaMemcpyDeviceToDevice, stream),
                "cudaMemcpyAsync");
  }
}

}  // namespace byzccl::nccl
