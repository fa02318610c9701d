// SPDX-License-Identifier: MIT
// An allocator that shows what the library takes and gives back.

#pragma once

#include <algorithm>
#include <byzccl/cuda.hpp>
#include <cstddef>
#include <map>
#include <memory>
#include <mutex>
#include <stdexcept>

#include "csrc/device/cuda/owners.hpp"

#include "csrc/base/advisable_error.hpp"

namespace byzccl::test {

/// It stands for a framework's own error.
class LedgerFull : public std::length_error, public AdvisableError {
 public:
  LedgerFull() : std::length_error("the ledger is full") {}
  void advise(const std::string& advice) override {
    std::length_error::operator=(std::length_error(what() + (": " + advice)));
  }
};

class Ledger final : public cuda::Memory {
 public:
  void* take(std::size_t bytes, CUstream_st* stream) override {
    if (bytes > max_bytes) throw LedgerFull();
    void* memory = nullptr;
    cuda::check(cudaMallocAsync(&memory, bytes, stream), "cudaMallocAsync");
    const std::lock_guard lock(mutex_);
    ++taken;
    out_[memory] = {bytes, stream};
    return memory;
  }
  void give_back(void* memory, CUstream_st* stream) noexcept override {
    const std::lock_guard lock(mutex_);
    const auto block = out_.extract(memory);
    if (block.empty() || block.mapped().stream != stream) ++strange;
    cudaFreeAsync(memory, stream);
  }
  /// The number of blocks of at least so many bytes that have not been given back.
  std::ptrdiff_t out(std::size_t bytes = 0) const {
    const std::lock_guard lock(mutex_);
    return std::ranges::count_if(out_,
                                 [&](const auto& block) { return block.second.bytes >= bytes; });
  }

  int taken = 0;
  int strange = 0;  ///< blocks that came back unknown, or on another stream
  std::size_t max_bytes = std::size_t{1} << 40;

 private:
  struct Block {
    std::size_t bytes;
    CUstream_st* stream;
  };
  mutable std::mutex mutex_;
  std::map<void*, Block> out_;
};

/// Makes the library allocate from a new allocator until the end of a test.
template <class Allocator = Ledger>
class MemoryScope {
 public:
  MemoryScope() { cuda::set_memory(allocator_); }
  ~MemoryScope() { cuda::set_memory(nullptr); }
  MemoryScope(const MemoryScope&) = delete;
  MemoryScope& operator=(const MemoryScope&) = delete;

  Allocator* operator->() const { return allocator_.get(); }

 private:
  const std::shared_ptr<Allocator> allocator_ = std::make_shared<Allocator>();
};

}  // namespace byzccl::test
