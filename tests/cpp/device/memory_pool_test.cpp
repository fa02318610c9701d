// SPDX-License-Identifier: MIT
// Tests that the memory pool reuses blocks, never hands one out twice at a time, and keeps little
// more than the peak usage.

#include "csrc/device/cpu/memory_pool.hpp"

#include <cstdint>
#include <cstring>
#include <memory>
#include <thread>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::cpu::memory_pool_test {
namespace {

constexpr std::size_t kBlock = MemoryPool::kLeastKept;

TEST_CASE("a block that was given back is handed out again") {
  const auto pool = MemoryPool::make();
  std::shared_ptr<void> block = pool->allocate(2 * kBlock);
  CHECK(reinterpret_cast<std::uintptr_t>(block.get()) % MemoryPool::kAlignment == 0);
  const void* const was = block.get();
  block.reset();
  block = pool->allocate(2 * kBlock);
  CHECK(block.get() == was);
  CHECK(pool->kept() == 0);
}

TEST_CASE("MemoryPool: the block of a first step is freed when smaller ones replace it") {
  const auto pool = MemoryPool::make();
  pool->allocate(16 * kBlock);
  for (int step = 0; step < 3; ++step) {
    std::vector<std::shared_ptr<void>> buckets(4);
    for (auto& bucket : buckets) bucket = pool->allocate(4 * kBlock);
    CHECK(pool->kept() == 0);
  }
  CHECK(pool->kept() == 16 * kBlock);
}

TEST_CASE("MemoryPool: sizes that alternate are both kept") {
  const auto pool = MemoryPool::make();
  for (int step = 0; step < 2; ++step) {
    pool->allocate(16 * kBlock);
    pool->allocate(4 * kBlock);
  }
  CHECK(pool->kept() == 20 * kBlock);
}

TEST_CASE("an idle block serves whoever needs at least half of it") {
  const auto pool = MemoryPool::make();
  pool->allocate(16 * kBlock);  // The peak leaves room for an idle block beside a new one.
  pool->allocate(4 * kBlock);
  const std::shared_ptr<void> less = pool->allocate(2 * kBlock - 1);
  CHECK(pool->kept() == 4 * kBlock);
  const std::shared_ptr<void> half = pool->allocate(2 * kBlock);
  CHECK(pool->kept() == 0);
}

TEST_CASE("there is never more than twice what was in use at once") {
  const auto pool = MemoryPool::make();
  for (std::size_t size = kBlock; size <= 64 * kBlock; size += kBlock) {
    pool->allocate(size);
    CHECK(pool->kept() >= size);
    CHECK(pool->kept() <= 2 * size);
  }
  const std::size_t before = pool->kept();
  for (int i = 0; i < 3; ++i) pool->allocate(64 * kBlock);
  CHECK(pool->kept() == before);
}

TEST_CASE("a block may outlive its pool's owner") {
  auto pool = MemoryPool::make();
  std::shared_ptr<void> block = pool->allocate(2 * kBlock);
  const std::weak_ptr<MemoryPool> left = pool;
  pool.reset();
  CHECK_FALSE(left.expired());
  std::memset(block.get(), 1, 2 * kBlock);
  block.reset();
  CHECK(left.expired());
}

TEST_CASE("threads never share a block") {
  const auto pool = MemoryPool::make();
  std::vector<int> clashes(4);
  {
    std::vector<std::jthread> threads;
    for (int t = 0; t < 4; ++t) {
      threads.emplace_back([&, t] {
        for (int i = 0; i < 200; ++i) {
          const std::shared_ptr<void> block = pool->allocate(kBlock << (i % 3));
          int* const word = static_cast<int*>(block.get());
          *word = t;
          std::this_thread::yield();
          if (*word != t) ++clashes[static_cast<std::size_t>(t)];
        }
      });
    }
  }
  CHECK(clashes == std::vector<int>(4));
}

}  // namespace
}  // namespace byzccl::cpu::memory_pool_test
