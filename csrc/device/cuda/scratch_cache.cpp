// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/scratch_cache.hpp"

#include <algorithm>
#include <bit>
#include <limits>
#include <utility>

#include "csrc/device/cuda/memory.hpp"
#include "csrc/device/cuda/stream_pair.hpp"

namespace byzccl::cuda {
namespace {

constexpr std::size_t kUnlimited = std::numeric_limits<std::size_t>::max();
/// This bounds the memory of a program whose sizes never repeat.
constexpr std::size_t kMaxUnrepeatedBytes = std::size_t{1} << 30;
/// A first call returns larger blocks to a framework's allocator. DDP's first step needs scratch
/// for the whole gradient in one block, is never repeated, and precedes the optimizer's
/// allocations.
constexpr std::size_t kLargestFirstBlock = std::size_t{256} << 20;
/// A report keeps its blocks while the caller holds it, so later calls need spare ones.
constexpr std::size_t kSlabBytes = std::size_t{2} << 20;
constexpr std::size_t kLargestInSlab = std::size_t{64} << 10;

/// Rounds up by at most an eighth or the alignment, so that buckets of similar sizes share blocks.
std::size_t size_class(std::size_t bytes) {
  const std::size_t step = std::max<std::size_t>(256, std::bit_floor(bytes) / 8);
  return (bytes + step - 1) / step * step;
}

thread_local ScratchCache* cache_in_use = nullptr;

}  // namespace

ScratchCache::ScratchCache(std::shared_ptr<StreamPair> streams) : streams_(std::move(streams)) {}

ScratchCache::Use::Use(ScratchCache& cache, std::uint64_t capture) {
  cache.capture_ = capture;
  cache.is_repeated_ = false;
  cache_in_use = &cache;
}

ScratchCache::Use::~Use() {
  ScratchCache& cache = *std::exchange(cache_in_use, nullptr);
  if (!cache.is_repeated_ && memory_source()) cache.free_unrepeated(kLargestFirstBlock, kUnlimited);
  cache.free_beyond_limit();
}

ScratchCache* ScratchCache::in_use_for(cudaStream_t stream) {
  const bool serves = cache_in_use != nullptr && cache_in_use->streams_->compute() == stream;
  return serves ? cache_in_use : nullptr;
}

std::shared_ptr<void> ScratchCache::take(std::size_t bytes) {
  bytes = size_class(bytes);
  Block block = take_cached(bytes);
  const bool stays = block.stays || is_repeated_;
  if (!block.memory || block.bytes < bytes) {
    block.memory.reset();
    block = allocate_block(bytes);
  }
  block.stays = block.stays || stays;
  bytes = block.bytes;
  void* const at = block.memory.get();
  return {at, [self = shared_from_this(), capture = capture_, bytes,
               kept = std::move(block)](void*) mutable {
            const std::lock_guard lock(self->mutex_);
            auto& blocks = self->free_[capture];
            // It is the next of its size to be taken, so that surplus blocks can be trimmed.
            blocks.emplace_hint(blocks.lower_bound(bytes), bytes, std::move(kept));
          }};
}

/// Large blocks serve all sizes between two powers of two, so that the cache does not grow with the
/// number of sizes. If none is large enough, it returns a smaller one, which is to be replaced.
ScratchCache::Block ScratchCache::take_cached(std::size_t bytes) {
  const std::lock_guard lock(mutex_);
  auto& blocks = free_[capture_];
  const bool is_large = bytes > kLargestInSlab;
  const std::size_t most = is_large ? std::bit_ceil(bytes) : bytes;
  auto found = blocks.lower_bound(bytes);
  if (found == blocks.end() || found->first > most) {
    if (!is_large || capture_ != 0 || found == blocks.begin()) return {};
    --found;
    if (found->first <= most / 2) return {};
  }
  return std::move(blocks.extract(found).mapped());
}

ScratchCache::Block ScratchCache::allocate_block(std::size_t bytes) {
  if (capture_ != 0) {
    // An allocation on a captured stream would belong to the graph, but reports outlive a replay.
    const cudaStream_t side = streams_->side();
    Block block{allocate_uncached(bytes, side), bytes};
    check(cudaMemsetAsync(block.memory.get(), 0xff, bytes, side), "cudaMemsetAsync");
    synchronize(side);
    return block;
  }
  if (bytes > kLargestInSlab) return {allocate_uncached(bytes, streams_->compute()), bytes};
  if (slab_left_ < bytes) {
    slab_ = allocate_uncached(kSlabBytes, streams_->compute());
    slab_left_ = kSlabBytes;
  }
  slab_left_ -= bytes;
  return {{slab_, static_cast<std::byte*>(slab_.get()) + slab_left_}, bytes, true};
}

void ScratchCache::trim() { free_unrepeated(kUnlimited, kMaxUnrepeatedBytes); }

/// Keeps the smallest blocks. Nothing may be freed on a stream while it is being captured.
void ScratchCache::free_unrepeated(std::size_t most_each, std::size_t most_in_all) {
  if (capture_ != 0) return;
  const std::lock_guard lock(mutex_);
  std::size_t in_all = 0;
  std::erase_if(free_[0], [&](const auto& entry) {
    if (entry.second.stays) return false;
    in_all += entry.first;
    return entry.first > most_each || in_all > most_in_all;
  });
}

/// Keeps the smallest blocks. Those of a slab would free nothing.
void ScratchCache::free_beyond_limit() {
  if (!limit_ || capture_ != 0) return;
  const std::lock_guard lock(mutex_);
  std::size_t in_all = 0;
  std::erase_if(free_[0], [&](const auto& entry) {
    in_all += entry.first;
    return entry.first > kLargestInSlab && in_all > *limit_;
  });
}

}  // namespace byzccl::cuda
