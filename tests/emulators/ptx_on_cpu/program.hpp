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

using Lanes = std::uint32_t;  ///< a bit for each

/// A value lies in the lowest bits, whatever its type; what is above them means nothing.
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
  kWarpBarrier,  ///< operand 0: the lanes that meet
  kShuffle,      ///< operand 0: the lanes that meet; then `run` moves the values
};

enum class Space : std::uint8_t { kGeneric, kGlobal, kShared, kParameter };

struct Instruction {
  Kind kind = Kind::kPlain;
  Operation run = nullptr;
  std::array<int, 8> operand{};  ///< registers; a constant is one, too
  int predicate = -1;
  bool negated = false;
  int target = 0;  ///< of a branch
  // Of an access to memory.
  Space space = Space::kGeneric;
  int offset = 0;
  int count = 1;  ///< values in a row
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
  std::map<int, Word> constants;         ///< by register: the same in all lanes, always
  std::map<int, std::size_t> addresses;  ///< by register: of a parameter, by its offset
  std::map<std::string, int> special;    ///< %tid.x and its like, and `shared`, the arena
};

}  // namespace ptx_on_cpu
