// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/memory.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <cstring>
#include <map>
#include <new>
#include <shared_mutex>
#include <utility>

namespace ptx_on_cpu {
namespace {

constexpr std::size_t kAlignment = 256;

struct Blocks {
  std::shared_mutex mutex;
  std::map<const std::byte*, Allocation> all;  // by start address
  std::atomic<std::uint64_t> releases{0};
};

Blocks& blocks() {
  static Blocks all;
  return all;
}

}  // namespace

void* allocate(std::size_t bytes, Owner owner) {
  const std::size_t room =
      (std::max<std::size_t>(bytes, 1) + kAlignment - 1) / kAlignment * kAlignment;
  auto* const memory = static_cast<std::byte*>(std::aligned_alloc(kAlignment, room));
  if (memory == nullptr) throw std::bad_alloc();
  std::memset(memory, 0xcb, room);  // kernels must not rely on zeroed memory
  // calloc's pages use no memory until a kernel touches them.
  auto* const touches = static_cast<Touches*>(std::calloc(room / 4, sizeof(Touches)));
  if (touches == nullptr) throw std::bad_alloc();
  auto written = std::make_shared<Written>(bytes);
  if (owner == Owner::kHost) written->add(0, bytes);
  const std::lock_guard lock(blocks().mutex);
  blocks().all[memory] = {memory, bytes, touches, std::move(written)};
  return memory;
}

void release(void* memory) {
  {
    const std::lock_guard lock(blocks().mutex);
    const auto block = blocks().all.find(static_cast<std::byte*>(memory));
    if (block != blocks().all.end()) {
      std::free(block->second.touches);
      blocks().all.erase(block);
    }
    ++blocks().releases;
  }
  std::free(memory);
}

const Allocation* find_allocation(const void* address, std::size_t bytes) {
  thread_local Allocation last;  // most accesses hit the same block as the previous one
  thread_local std::uint64_t releases = 0;
  const auto* const at = static_cast<const std::byte*>(address);
  const auto has_it = [&] { return at >= last.begin && at + bytes <= last.begin + last.bytes; };
  if (releases == blocks().releases && has_it()) return &last;
  const std::shared_lock lock(blocks().mutex);
  auto block = blocks().all.upper_bound(at);
  if (block == blocks().all.begin()) return nullptr;
  last = (--block)->second;
  releases = blocks().releases;
  return has_it() ? &last : nullptr;
}

void set_bytes(void* to, int value, std::size_t bytes) {
  std::memset(to, value, bytes);
  if (const Allocation* const there = find_allocation(to, bytes)) {
    there->written->add(static_cast<std::size_t>(static_cast<std::byte*>(to) - there->begin),
                        bytes);
  }
}

void copy_bytes(void* to, const void* from, std::size_t bytes) {
  std::memmove(to, from, bytes);
  const Allocation* const found = find_allocation(from, bytes);
  const Allocation source = found == nullptr ? Allocation{} : *found;
  const Allocation* const there = find_allocation(to, bytes);
  if (there == nullptr) return;
  const auto first = static_cast<std::size_t>(static_cast<std::byte*>(to) - there->begin);
  if (source.written == nullptr) return there->written->add(first, bytes);
  const auto* const begin = static_cast<const std::byte*>(from);
  there->written->copy(first, *source.written, static_cast<std::size_t>(begin - source.begin),
                       bytes);
}

std::vector<std::unique_ptr<SharedMemory::Arena>>& SharedMemory::spare() {
  thread_local std::vector<std::unique_ptr<Arena>> arenas;
  return arenas;
}

SharedMemory::SharedMemory(std::size_t bytes) : bytes_(bytes) {
  if (spare().empty()) {
    void* const memory = mmap(nullptr, kMost, PROT_READ | PROT_WRITE,
                              MAP_PRIVATE | MAP_ANONYMOUS | MAP_32BIT, -1, 0);
    if (memory == MAP_FAILED) throw std::bad_alloc();
    spare().push_back(std::make_unique<Arena>(static_cast<std::byte*>(memory)));
  }
  arena_ = std::move(spare().back());
  spare().pop_back();
  meet();
  std::memset(begin(), 0xff, bytes);  // NaN, so that uninitialized reads spoil the result
}

SharedMemory::~SharedMemory() { spare().push_back(std::move(arena_)); }

bool SharedMemory::has(const void* address, std::size_t bytes) const {
  const auto* const at = static_cast<const std::byte*>(address);
  return at >= begin() && at + bytes <= begin() + bytes_;
}

const char* SharedMemory::note(int thread, const void* address, std::size_t bytes, Access access) {
  const Use own{arena_->round, static_cast<std::int16_t>(thread / kLanes),
                static_cast<std::int16_t>(thread)};
  const std::uint32_t warp_met = warp_met_[static_cast<std::size_t>(own.warp)];
  const auto disturbs = [&](Use use) {
    return use.round >= met_ && use.thread != thread &&
           (use.warp != own.warp || use.round >= warp_met);
  };
  Use Byte::*const kind = access == Access::kRead    ? &Byte::read
                          : access == Access::kWrite ? &Byte::write
                                                     : &Byte::update;
  Byte* byte =
      &arena_->bytes[static_cast<std::size_t>(static_cast<const std::byte*>(address) - begin())];
  for (Byte* const end = byte + bytes; byte < end;) {
    const Byte past = *byte;
    if (disturbs(past.write) || (access != Access::kUpdate && disturbs(past.update))) {
      return "races with a write of another thread";
    }
    if (access != Access::kRead && disturbs(past.read)) {
      return "races with a read of another thread";
    }
    const Use use = byte->*kind;
    const auto warp = use.warp == own.warp ? own.warp : kSeveral;
    const Use now = disturbs(use) ? Use{own.round, warp, kSeveral} : own;
    do {  // the bytes of one value usually have the same history
      (byte++)->*kind = now;
    } while (byte < end && std::memcmp(byte, &past, sizeof past) == 0);
  }
  return nullptr;
}

}  // namespace ptx_on_cpu
