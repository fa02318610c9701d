// SPDX-License-Identifier: MIT
// Instructions that move bytes between registers and between lanes.

#include <algorithm>

#include "ptx_on_cpu/lanes.hpp"
#include "ptx_on_cpu/operations.hpp"

namespace ptx_on_cpu {
namespace {

using std::uint16_t, std::uint32_t, std::uint64_t, std::uint8_t;

/// Each nibble of c selects one of the eight bytes of b:a, or its sign, for one byte of the result.
uint32_t permute(uint32_t a, uint32_t b, uint32_t c) {
  const uint64_t both = uint64_t{b} << 32 | a;
  uint32_t result = 0;
  for (unsigned i = 0; i < 4; ++i) {
    const unsigned choice = c >> (4 * i) & 15;
    const auto byte = static_cast<uint8_t>(both >> (8 * (choice & 7)));
    result |= uint32_t{choice < 8 ? byte : byte >> 7 ? uint8_t{255} : uint8_t{0}} << (8 * i);
  }
  return result;
}

/// Adds the moves that split a register into kParts values of type T, and that join them.
template <class T, int kParts>
void add_cuts(Table& table, const std::string& type) {
  const std::string parts = std::to_string(kParts);
  table["mov." + type + " cuts" + parts] = [](const Instruction& in, Warp& warp, Lanes lanes) {
    for_each(lanes, [&](int lane) {
      const Word whole = warp[in.operand[kParts]][lane];
      for (int i = 0; i < kParts; ++i) {
        warp[in.operand[i]][lane] = static_cast<T>(whole >> (8 * sizeof(T) * i));
      }
    });
  };
  table["mov." + type + " joins" + parts] = [](const Instruction& in, Warp& warp, Lanes lanes) {
    for_each(lanes, [&](int lane) {
      Word whole = 0;
      for (int i = 0; i < kParts; ++i) {
        whole |= Word{to<T>(warp[in.operand[i + 1]][lane])} << (8 * sizeof(T) * i);
      }
      warp[in.operand[0]][lane] = whole;
    });
  };
}

/// Sets operand 1 to operand 3 of the lane that F selects, and operand 2 to whether that lane
/// exists.
template <class F>
Operation shuffle(F) {
  return [](const Instruction& in, Warp& warp, Lanes lanes) {
    const Register source = warp[in.operand[3]];
    for_each(lanes, [&](int lane) {
      const int b = static_cast<int>(warp[in.operand[4]][lane] & 31);
      const int clamp = static_cast<int>(warp[in.operand[5]][lane] & 31);
      const int other = F()(lane, b);
      const bool there = clamp == 0 ? other >= 0 : other <= clamp;
      warp[in.operand[1]][lane] = source[there ? other : lane];
      warp[in.operand[2]][lane] = there;
      if (there && (lanes >> other & 1) == 0) warp.fail(in, "takes from a lane that is not there");
    });
  };
}

/// Sets operand 1 of every lane to what F(result, operand 2, lane) makes of all lanes, from 0.
template <class F>
Operation reduction(F) {
  return [](const Instruction& in, Warp& warp, Lanes lanes) {
    uint32_t result = 0;
    for_each(lanes, [&](int lane) {
      result = F()(result, to<uint32_t>(warp[in.operand[2]][lane]), lane);
    });
    for_each(lanes, [&](int lane) { warp[in.operand[1]][lane] = result; });
  };
}

}  // namespace

void add_exchanges(Table& table) {
  add_cuts<uint16_t, 2>(table, "b32");
  add_cuts<uint32_t, 2>(table, "b64");
  add_cuts<uint16_t, 4>(table, "b64");
  table["prmt.b32"] = lanewise<uint32_t, uint32_t, uint32_t>(
      [](uint32_t a, uint32_t b, uint32_t c) { return permute(a, b, c); });
  table["shfl.sync.bfly.b32"] = shuffle([](int lane, int b) { return lane ^ b; });
  table["shfl.sync.up.b32"] = shuffle([](int lane, int b) { return lane - b; });
  table["shfl.sync.down.b32"] = shuffle([](int lane, int b) { return lane + b; });
  table["shfl.sync.idx.b32"] = shuffle([](int, int b) { return b; });
  table["vote.sync.ballot.b32"] =
      reduction([](uint32_t all, uint32_t a, int lane) { return all | (a & 1) << lane; });
  table["redux.sync.add.s32"] = reduction([](uint32_t all, uint32_t a, int) { return all + a; });
  table["redux.sync.max.u32"] =
      reduction([](uint32_t all, uint32_t a, int) { return std::max(all, a); });
  table["activemask.b32"] = [](const Instruction& in, Warp& warp, Lanes lanes) {
    for_each(lanes, [&](int lane) { warp[in.operand[0]][lane] = lanes; });
  };
}

}  // namespace ptx_on_cpu
