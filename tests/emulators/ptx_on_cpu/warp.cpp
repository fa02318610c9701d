// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/warp.hpp"

#include <cstring>
#include <limits>
#include <sstream>
#include <string>
#include <utility>

#include "ptx_on_cpu/lanes.hpp"

namespace ptx_on_cpu {
namespace {

/// The register files of finished warps, for reuse. A kernel has megabytes of registers and a warp
/// uses few, so they are not cleared. PTX leaves a register that was never written undefined.
std::vector<std::vector<Register>>& spare_registers() {
  thread_local std::vector<std::vector<Register>> spare;
  return spare;
}

std::vector<Register> take_registers(std::size_t count) {
  std::vector<Register> registers;
  if (!spare_registers().empty()) {
    registers = std::move(spare_registers().back());
    spare_registers().pop_back();
  }
  if (registers.size() < count) registers.resize(count);
  return registers;
}

}  // namespace

Warp::Warp(const Launch& grid, SharedMemory& shared, BlockHistory& history, unsigned block,
           int index)
    : grid_(grid),
      shared_(shared),
      history_(history),
      block_(block),
      index_(index),
      registers_(take_registers(static_cast<std::size_t>(grid.kernel.registers))) {
  const unsigned first = static_cast<unsigned>(index) * kLanes;
  const unsigned lanes = std::min<unsigned>(kLanes, grid.threads - first);
  all_ = lanes == kLanes ? ~Lanes{0} : (Lanes{1} << lanes) - 1;
  for (unsigned lane = lanes; lane < kLanes; ++lane) state_[lane] = State::kEnded;
  for (auto& batches : copies_) batches.emplace_back();

  for (const auto& [place, value] : grid.kernel.constants) registers_[place].fill(value);
  for (const auto& [place, offset] : grid.kernel.addresses) {
    registers_[place].fill(reinterpret_cast<Word>(grid.parameters.data() + offset));
  }
  for (const auto& [name, place] : grid.kernel.special) {
    Register& special = registers_[place];
    special.fill(0);
    if (name == "shared") special.fill(reinterpret_cast<Word>(shared.begin()));
    if (name == "%ctaid.x") special.fill(block);
    if (name == "%nctaid.x") special.fill(grid.blocks);
    if (name == "%ntid.x") special.fill(grid.threads);
    for (unsigned lane = 0; lane < kLanes; ++lane) {
      if (name == "%tid.x") special[lane] = first + lane;
      if (name == "%laneid") special[lane] = lane;
    }
  }
}

Warp::~Warp() { spare_registers().push_back(std::move(registers_)); }

int Warp::run(int steps) {
  int done = 0;
  const bool slept = sleeps_;
  sleeps_ = false;
  while (done < steps && !sleeps_) {
    // The lanes with the lowest program counter run until they catch up with other lanes.
    int lowest = std::numeric_limits<int>::max();
    int next = lowest;
    Lanes lanes = 0;
    for_each(lanes_that(State::kRuns), [&](int lane) {
      const int at = at_[lane];
      if (at < lowest) {
        next = lowest;
        lowest = at;
        lanes = 0;
      } else if (at > lowest) {
        next = std::min(next, at);
      }
      if (at == lowest) lanes |= Lanes{1} << lane;
    });
    if (lanes == 0) {
      if (!meet()) break;
      continue;
    }
    done += run_together(lanes, lowest, next, steps - done);
  }
  if (!slept || !sleeps_) count_ += static_cast<std::uint64_t>(done);
  return done;
}

/// Returns how many instructions it ran.
int Warp::run_together(Lanes lanes, int at, int limit, int steps) {
  int done = 0;
  for (; done < steps && at < limit; ++done) {
    const Instruction& in = grid_.kernel.code[static_cast<std::size_t>(at)];
    Lanes taken = lanes;
    if (in.predicate >= 0) {
      const Register& predicate = registers_[static_cast<std::size_t>(in.predicate)];
      taken = 0;
      for_each(lanes, [&](int lane) {
        taken |= Lanes{(predicate[lane] & 1) != static_cast<Word>(in.negated)} << lane;
      });
    }
    if (in.kind == Kind::kPlain) {
      if (taken != 0) in.run(in, *this, taken);
      ++at;
      continue;
    }
    if (taken == 0 || (in.kind == Kind::kBranch && taken == lanes)) {
      at = taken == 0 ? at + 1 : in.target;
      continue;
    }
    for_each(lanes & ~taken, [&](int lane) { at_[lane] = at + 1; });
    switch (in.kind) {
      case Kind::kBranch:
        for_each(taken, [&](int lane) { at_[lane] = in.target; });
        break;
      case Kind::kSleep:
        for_each(taken, [&](int lane) { at_[lane] = at + 1; });
        sleeps_ = true;
        break;
      case Kind::kExit:
        stop(taken, State::kEnded, at);
        break;
      case Kind::kBlockBarrier:
        stop(taken, State::kAtBlockBarrier, at);
        break;
      case Kind::kWarpBarrier:
        stop(taken, State::kAtWarpBarrier, at);
        break;
      default:
        stop(taken, State::kInShuffle, at);
    }
    return done + 1;
  }
  for_each(lanes, [&](int lane) { at_[lane] = at; });
  return done;
}

/// Releases one group of lanes that have all reached their warp barrier or shuffle.
bool Warp::meet() {
  for (int first = 0; first < kLanes; ++first) {
    const State state = state_[first];
    if (state != State::kInShuffle && state != State::kAtWarpBarrier) continue;
    const Instruction& in = grid_.kernel.code[static_cast<std::size_t>(at_[first])];
    const Lanes wanted = to<Lanes>(registers_[static_cast<std::size_t>(in.operand[0])][first]);
    if ((wanted & lanes_that(State::kEnded)) != 0) fail(in, "waits for a lane that has ended");
    Lanes waiting = 0;
    for_each(lanes_that(state), [&](int lane) {  // only barriers match across instructions
      const bool same = state == State::kAtWarpBarrier || at_[lane] == at_[first];
      waiting |= Lanes{same} << lane;
    });
    if ((wanted & ~waiting) != 0) continue;
    if (state == State::kInShuffle) {
      in.run(in, *this, wanted);  // a shuffle does not order memory accesses
    } else {
      shared_.meet_in_warp(index_);
      history_.meet_in_warp(index_);
    }
    go_on(wanted);
    return true;
  }
  return false;
}

const Instruction* Warp::barrier() const {
  const Lanes waiting = lanes_that(State::kAtBlockBarrier);
  if (waiting == 0 || (waiting | lanes_that(State::kEnded)) != ~Lanes{0}) return nullptr;
  const int at = at_[std::countr_zero(waiting)];
  const Instruction& in = grid_.kernel.code[static_cast<std::size_t>(at)];
  for_each(waiting, [&](int lane) {
    if (at_[lane] != at) fail(in, "is not the barrier at which other lanes wait");
  });
  return &in;
}

Lanes Warp::lanes_that(State state) const {
  Lanes lanes = 0;
  for (int lane = 0; lane < kLanes; ++lane) lanes |= Lanes{state_[lane] == state} << lane;
  return lanes & (state == State::kEnded ? ~Lanes{0} : all_);
}

void Warp::go_on(Lanes lanes) {
  for_each(lanes, [&](int lane) {
    state_[lane] = State::kRuns;
    ++at_[lane];
  });
}

void Warp::stop(Lanes lanes, State state, int at) {
  for_each(lanes, [&](int lane) {
    state_[lane] = state;
    at_[lane] = at;
  });
}

void Warp::land(const Copy& copy, int lane) {
  const Instruction& in = *copy.instruction;
  const Word to = aligned(in, copy.to, copy.size);
  check(in, Space::kShared, thread(lane), to, copy.size, Access::kWrite);
  std::memset(reinterpret_cast<void*>(to), 0, copy.size);
  if (copy.bytes == 0) return;
  check(in, Space::kGlobal, thread(lane), aligned(in, copy.from, copy.size), copy.bytes,
        Access::kRead);
  std::memcpy(reinterpret_cast<void*>(to), reinterpret_cast<const void*>(copy.from), copy.bytes);
}

void Warp::check(const Instruction& in, Space space, int thread, Word address, std::size_t bytes,
                 Access access) const {
  const auto* const at = reinterpret_cast<const std::byte*>(address);
  const bool writes = access != Access::kRead;
  if (space != Space::kGlobal && shared_.has(at, bytes)) {
    if (const char* fault = shared_.note(thread, at, bytes, access)) fail(in, fault);
    return;
  }
  const std::byte* const parameters = grid_.parameters.data();
  const bool is_parameter = at >= parameters && at + bytes <= parameters + grid_.parameters.size();
  if (!writes && is_parameter && space != Space::kGlobal) return;
  const Allocation* const memory =
      space == Space::kShared || space == Space::kParameter ? nullptr : find_allocation(at, bytes);
  if (memory == nullptr) {
    fail(in, writes ? "writes outside of its memory" : "reads outside of its memory");
  }
  const auto offset = static_cast<std::size_t>(at - memory->begin);
  if (access != Access::kWrite && !memory->written->has(offset, bytes)) {
    std::ostringstream what;
    what << "reads what nobody has written: of " << bytes << " bytes at " << at << ", byte "
         << offset << " of the " << memory->bytes << " allocated at " << memory->begin;
    fail(in, what.str());
  }
  if (writes) memory->written->add(offset, bytes);
  if (in.order != Order::kPlain) return;
  if (const char* fault = history_.note(memory->touches, offset, bytes, thread, writes)) {
    fail(in, fault);
  }
}

void Warp::fail(const Instruction& in, const std::string& what) const {
  throw Fault(grid_.kernel.name + ", block " + std::to_string(block_) + ", warp " +
              std::to_string(index_) + ": \"" + in.text + "\" " + what);
}

}  // namespace ptx_on_cpu
