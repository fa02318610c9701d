// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/weaken.hpp"

#include <atomic>
#include <cstdio>
#include <optional>
#include <sstream>
#include <stdexcept>

namespace ptx_on_cpu {
namespace {

// The state of the one instruction that a process weakens.
Operation original = nullptr;
std::string notice;

void tell() {
  static std::atomic_flag told;
  if (!told.test_and_set()) std::fputs(notice.c_str(), stderr);
}

void do_nothing(const Instruction&, Warp&, Lanes) { tell(); }

void do_as_before(const Instruction& instruction, Warp& warp, Lanes lanes) {
  tell();
  original(instruction, warp, lanes);
}

/// Whether the instruction polls a flag. Only loads do; other acquires belong to atomic updates.
bool is_look(const Instruction& instruction) { return instruction.order == Order::kAcquire; }

bool sleeps(const Instruction& instruction) { return instruction.kind == Kind::kSleep; }

/// Finds a wanted instruction that is reachable from `from` without passing a barrier or a poll.
std::optional<std::size_t> reach(const Kernel& kernel, std::size_t from,
                                 bool (*is_wanted)(const Instruction&)) {
  std::vector<bool> visited(kernel.code.size());
  for (std::vector<std::size_t> open{from}; !open.empty();) {
    const std::size_t at = open.back();
    open.pop_back();
    if (at == visited.size() || visited[at]) continue;
    visited[at] = true;
    const Instruction& instruction = kernel.code[at];
    if (is_wanted(instruction)) return at;
    if (is_look(instruction) || instruction.kind == Kind::kBlockBarrier) continue;
    const bool branches = instruction.kind == Kind::kBranch;
    if (branches) open.push_back(static_cast<std::size_t>(instruction.target));
    const bool leaves = branches || instruction.kind == Kind::kExit;
    if (!leaves || instruction.predicate >= 0) open.push_back(at + 1);
  }
  return std::nullopt;
}

/// The poll that follows this one after a sleep. In a loop, that is the same poll.
std::size_t next_look(const Kernel& kernel, std::size_t look) {
  return reach(kernel, reach(kernel, look + 1, sleeps).value(), is_look).value();
}

/// Makes the branch after a poll always take the path that does not sleep.
void end_wait(Kernel& kernel, std::size_t look) {
  std::size_t at = look;
  while (kernel.code.at(at).kind != Kind::kBranch) ++at;
  Instruction& branch = kernel.code[at];
  const bool waits_if_taken =
      reach(kernel, static_cast<std::size_t>(branch.target), sleeps).has_value();
  if (waits_if_taken == reach(kernel, at + 1, sleeps).has_value()) {
    throw std::logic_error(branch.text + " does not decide a wait");
  }
  branch.predicate = -1;
  if (waits_if_taken) branch.target = static_cast<int>(at + 1);
}

}  // namespace

std::vector<std::size_t> places_of(const Kernel& kernel, const std::string& change) {
  std::vector<std::size_t> places;
  for (std::size_t at = 0; at < kernel.code.size(); ++at) {
    const Instruction& instruction = kernel.code[at];
    const bool both = instruction.order == Order::kBoth;
    const bool fits = change == "barrier"   ? instruction.kind == Kind::kBlockBarrier
                      : change == "release" ? both || instruction.order == Order::kRelease
                                            : is_look(instruction) || (both && change == "acquire");
    if (fits) places.push_back(at);
  }
  for (const std::size_t at : std::vector(places)) {
    if (!is_look(kernel.code[at])) continue;
    if (const std::size_t next = next_look(kernel, at); next != at) std::erase(places, next);
  }
  return places;
}

std::string notice_of(const Kernel& kernel, std::size_t place) {
  std::string text = kernel.code[place].text;
  std::erase(text, '\t');  // as nvcc does when it embeds PTX in a program
  return "weakened: " + text + ", instruction " + std::to_string(place) + " of " +
         std::to_string(kernel.code.size()) + "\n";
}

void weaken(Kernel& kernel, const std::string& change) {
  std::string kind;
  std::size_t number = 0;
  std::istringstream(change) >> kind >> number;
  const std::vector<std::size_t> places = places_of(kernel, kind);
  if (number >= places.size()) throw std::out_of_range(kernel.name + " has no " + change);
  const std::size_t place = places[number];
  Instruction& instruction = kernel.code[place];
  notice = notice_of(kernel, place);
  original = instruction.run;
  instruction.run = do_as_before;
  if (kind == "barrier") {
    instruction.kind = Kind::kPlain;
    instruction.run = do_nothing;
  } else if (kind == "wait") {
    end_wait(kernel, place);
  } else if (instruction.order == Order::kBoth) {
    instruction.order = kind == "release" ? Order::kAcquire : Order::kRelease;
  } else {
    if (is_look(instruction)) kernel.code[next_look(kernel, place)].order = Order::kRelaxed;
    instruction.order = Order::kRelaxed;
  }
}

}  // namespace ptx_on_cpu
