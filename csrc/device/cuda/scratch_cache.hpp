// SPDX-License-Identifier: MIT
// The scratch memory of planned calls, which repeated calls reuse and CUDA graphs keep.

#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>

namespace byzccl::cuda {

class StreamPair;

/// Caches blocks that are used in the order of the compute stream. A graph refers to its blocks in
/// every replay, so they are reused only within their capture, and live as long as the cache.
class ScratchCache : public std::enable_shared_from_this<ScratchCache> {
 public:
  explicit ScratchCache(std::shared_ptr<StreamPair> streams);

  /// While it exists, cuda::allocate() on this thread serves the compute stream from the cache.
  class Use {
   public:
    /// @param capture  identifies the capture that records the work; 0: none
    Use(ScratchCache& cache, std::uint64_t capture);
    ~Use();
    Use(const Use&) = delete;
    Use& operator=(const Use&) = delete;
  };

  /// The cache that serves `stream` on this thread, or null.
  static ScratchCache* in_use_for(cudaStream_t stream);

  std::uint64_t capture() const { return capture_; }
  /// All bits of a captured block are 1 until the first replay. Any thread may release a block.
  std::shared_ptr<void> take(std::size_t bytes);

  /// Says that the current Use is a repeated call. The cache keeps its blocks from then on.
  void mark_repeated() { is_repeated_ = true; }
  /// Frees some of the blocks that no repeated call has used, if there are many.
  void trim();
  /// From now on, each Use ends by freeing the large blocks beyond so many bytes.
  void limit(std::size_t bytes) { limit_ = bytes; }

 private:
  struct Block {
    std::shared_ptr<void> memory;
    std::size_t bytes = 0;
    bool stays = false;  ///< trim() does not free it
  };

  Block take_cached(std::size_t bytes);
  Block allocate_block(std::size_t bytes);
  void free_unrepeated(std::size_t most_each, std::size_t most_in_all);
  void free_beyond_limit();

  const std::shared_ptr<StreamPair> streams_;
  std::uint64_t capture_ = 0;
  bool is_repeated_ = false;
  std::optional<std::size_t> limit_;
  std::shared_ptr<void> slab_;  // Small blocks are cut from it.
  std::size_t slab_left_ = 0;
  std::mutex mutex_;                                                 // guards `free_`
  std::map<std::uint64_t, std::multimap<std::size_t, Block>> free_;  // by capture and size
};

}  // namespace byzccl::cuda
