// SPDX-License-Identifier: MIT
// A kernel as it is executed: instructions over registers of 32 lanes.

#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "ptx_on_cpu/races.hpp"

namespace ptx_on_cpu {

using Lanes = std::uint32_t;  ///< one bit per lane

/// A value of any type occupies the lowest bits. The higher bits are unspecified.
using Word = std::uint64_t;
using Register = std::array<Word, kLanes>;

class Warp;
struct Instruction;
using Operation = void (*)(const Instruction&, Warp&, Lanes);

enum class Kind : std::uint8_t {
  kPlain,
  kBranch,
  kExit,
  kSleep,
  kBlockBarrier,
  kWarpBarrier,  ///< operand 0: the mask of participating lanes
  kShuffle,      ///< operand 0: the same mask; `run` then moves the values
};

enum class Space : std::uint8_t { kGeneric, kGlobal, kShared, kParameter };

struct Instruction {
  Kind kind = Kind::kPlain;
  Operation run = nullptr;
  std::array<int, 8> operand{};  ///< registers; constants are held in registers too
  int predicate = -1;
  bool negated = false;
  int target = 0;  ///< for a branch
  // For memory accesses.
  Space space = Space::kGeneric;
  int offset = 0;
  int count = 1;  ///< the number of consecutive values
  Order order = Order::kPlain;
  std::string text = {};
};

struct Parameter {
  std::size_t offset;
  std::size_t bytes;
};

struct Kernel {
  std::string name;
  std::vector<Parameter> parameters;
  std::vector<Instruction> code;
  int registers = 0;
  std::map<int, Word> constants;         ///< by register; the same in all lanes
  std::map<int, std::size_t> addresses;  ///< by register: the offset of a parameter
  std::map<std::string, int> special;    ///< registers for %tid.x etc., and the `shared` arena
};

}  // namespace ptx_on_cpu
