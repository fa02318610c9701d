// SPDX-License-Identifier: MIT
// Loads, stores, atomics and asynchronous copies.

#include "ptx_on_cpu/lanes.hpp"
#include "ptx_on_cpu/operations.hpp"

namespace ptx_on_cpu {
namespace {

/// Accesses whole words atomically, so that a thread of another kernel never sees half of one. On
/// x86, acquire and release need nothing more.
template <class T>
T load(const void* from) {
  T value;
  __atomic_load(static_cast<const T*>(from), &value, __ATOMIC_ACQUIRE);
  return value;
}
template <class T>
void store(void* to, T value) {
  __atomic_store(static_cast<T*>(to), &value, __ATOMIC_RELEASE);
}

template <class T>
void load_values(const Instruction& in, Warp& warp, Lanes lanes) {
  const Register address = warp[in.operand[0]];
  for_each(lanes, [&](int lane) {
    const auto* const at = warp.check<const T>(in, lane, address[lane], in.count, Access::kRead);
    for (int i = 0; i < in.count; ++i) warp[in.operand[i + 1]][lane] = from(load<T>(at + i));
    warp.acquire(in, lane, at);
  });
}

template <class T>
void store_values(const Instruction& in, Warp& warp, Lanes lanes) {
  for_each(lanes, [&](int lane) {
    auto* const at = warp.check<T>(in, lane, warp[in.operand[0]][lane], in.count, Access::kWrite);
    warp.release(in, lane, at);
    for (int i = 0; i < in.count; ++i) store(at + i, to<T>(warp[in.operand[i + 1]][lane]));
  });
}

template <class T>
void add_atomically(const Instruction& in, Warp& warp, Lanes lanes) {
  for_each(lanes, [&](int lane) {
    auto* const at = warp.check<T>(in, lane, warp[in.operand[0]][lane], 1, Access::kUpdate);
    const T added = to<T>(warp[in.operand[2]][lane]);
    warp.release(in, lane, at);
    warp[in.operand[1]][lane] = __atomic_fetch_add(at, added, __ATOMIC_SEQ_CST);
    warp.acquire(in, lane, at);
  });
}

template <class T>
void swap_atomically(const Instruction& in, Warp& warp, Lanes lanes) {
  for_each(lanes, [&](int lane) {
    auto* const at = warp.check<T>(in, lane, warp[in.operand[0]][lane], 1, Access::kUpdate);
    T there = to<T>(warp[in.operand[2]][lane]);
    const T wanted = to<T>(warp[in.operand[3]][lane]);
    warp.release(in, lane, at);
    __atomic_compare_exchange_n(at, &there, wanted, false, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST);
    warp.acquire(in, lane, at);
    warp[in.operand[1]][lane] = there;
  });
}

/// Queues a copy of 16 bytes, whose tail may be zero-filled. It completes only when the kernel
/// waits.
void copy_later(const Instruction& in, Warp& warp, Lanes lanes) {
  for_each(lanes, [&](int lane) {
    const Word bytes = warp[in.operand[3]][lane];
    warp.copies(lane).back().push_back({&in, warp[in.operand[0]][lane], warp[in.operand[1]][lane],
                                        static_cast<std::size_t>(warp[in.operand[2]][lane]),
                                        static_cast<std::size_t>(bytes)});
  });
}

void end_batch(const Instruction&, Warp& warp, Lanes lanes) {
  for_each(lanes, [&](int lane) { warp.copies(lane).emplace_back(); });
}

void land_copies(const Instruction& in, Warp& warp, Lanes lanes) {
  for_each(lanes, [&](int lane) {
    auto& batches = warp.copies(lane);
    const Word behind = warp[in.operand[0]][lane];
    while (batches.size() > behind + 1) {  // the last batch is still open
      for (const Copy& copy : batches.front()) warp.land(copy, lane);
      batches.pop_front();
    }
  });
}

template <class T>
Operation find(const std::string& name) {
  if (name == "ld") return load_values<T>;
  if (name == "st") return store_values<T>;
  if constexpr (std::is_unsigned_v<T> && sizeof(T) >= 4) {
    if (name == "atom.add") return add_atomically<T>;
    if (name == "atom.cas") return swap_atomically<T>;
  }
  return nullptr;
}

}  // namespace

Operation find_access(const std::string& name, const std::string& type) {
  if (name == "cp.async.cg.shared.global" || name == "cp.async.ca.shared.global") return copy_later;
  if (name == "cp.async.commit_group") return end_batch;
  if (name == "cp.async.wait_group") return land_copies;
  if (type == "s8") return find<std::int8_t>(name);
  if (type == "s16") return find<std::int16_t>(name);
  if (type == "s32") return find<std::int32_t>(name);
  if (type == "f32") return find<float>(name);
  if (type == "f64") return find<double>(name);
  if (type == "u8" || type == "b8") return find<std::uint8_t>(name);
  if (type == "u16" || type == "b16") return find<std::uint16_t>(name);
  if (type == "u32" || type == "b32") return find<std::uint32_t>(name);
  if (type == "u64" || type == "b64") return find<std::uint64_t>(name);
  return nullptr;
}

}  // namespace ptx_on_cpu
