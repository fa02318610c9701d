// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/shared_blocks.hpp"

#include <algorithm>
#include <bit>
#include <list>
#include <map>
#include <mutex>
#include <random>

#include "csrc/device/cuda/owners.hpp"

namespace byzccl::cuda {
namespace {

/// An IPC handle maps a whole allocation of the driver, and smaller blocks would share one.
constexpr std::size_t kGrain = std::size_t{2} << 20;

/// Rounds up in steps of an eighth of the size at most, or kGrain, so that later calls can reuse
/// the block.
std::size_t rounded(std::size_t bytes) {
  const std::size_t step = std::max(kGrain, std::bit_floor(bytes) / 8);
  return (bytes + step - 1) / step * step;
}

struct Rested {
  SharedBlock block;
  std::chrono::steady_clock::time_point until;
};

struct Blocks {
  std::mutex mutex;
  std::map<SharedBlock::Name, std::weak_ptr<const SharedBlock>> taken;
  std::list<Rested> free;
  std::random_device random;
};

Blocks& blocks() {
  static auto& the_blocks = *new Blocks;  // never destroyed: owners may outlive main
  return the_blocks;
}

SharedBlock make_block(int device, std::size_t bytes) {
  const BesideCaptures beside;
  SharedBlock block{.bytes = bytes, .device = device};
  check(cudaMalloc(&block.memory, bytes), "cudaMalloc");
  return block;
}

}  // namespace

std::shared_ptr<const SharedBlock> take_block(std::size_t bytes, std::chrono::milliseconds rest) {
  bytes = rounded(std::max<std::size_t>(bytes, 1));
  const int device = current_device();
  Blocks& all = blocks();
  const std::lock_guard lock(all.mutex);
  const auto rested = std::find_if(all.free.begin(), all.free.end(), [&](const Rested& entry) {
    return entry.block.device == device && entry.block.bytes == bytes &&
           entry.until <= std::chrono::steady_clock::now();
  });
  SharedBlock block;
  if (rested == all.free.end()) {
    block = make_block(device, bytes);
  } else {
    block = rested->block;
    all.free.erase(rested);
  }
  for (std::uint64_t& word : block.name) {
    word = std::uint64_t{all.random()} << 32 | all.random();
  }
  std::shared_ptr<const SharedBlock> taken(new SharedBlock(block), [rest](const SharedBlock* last) {
    Blocks& where = blocks();
    const std::lock_guard also_lock(where.mutex);
    where.taken.erase(last->name);
    where.free.push_back({*last, std::chrono::steady_clock::now() + rest});
    delete last;
  });
  all.taken[block.name] = taken;
  return taken;
}

std::shared_ptr<const SharedBlock> find_block(const SharedBlock::Name& name) {
  const std::lock_guard lock(blocks().mutex);
  const auto found = blocks().taken.find(name);
  return found == blocks().taken.end() ? nullptr : found->second.lock();
}

}  // namespace byzccl::cuda
