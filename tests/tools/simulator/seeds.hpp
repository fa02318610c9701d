// SPDX-License-Identifier: MIT
// Plays many seeds, on all cores.

#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <new>
#include <string>
#include <string_view>
#include <utility>

namespace byzccl::test {

struct Game {
  std::string_view command;  ///< plays it: "make simulate"
  /// @param tells_all  prints all that happened
  /// @return a line for each promise that was broken
  std::function<std::string(std::uint64_t seed, bool tells_all)> play;
  /// How it went with all seeds. They are played by several processes, so what it counts is to lie
  /// in memory that these share.
  std::function<std::string()> table;
};

/// The arguments of a program: FIRST:LAST [SECONDS]. With one seed it tells all that happened.
/// @return the exit status
int play_seeds(int count, char** arguments, const Game& game);

/// A broken promise for Game::play. One that is `known` to be weak is no line: it is only printed,
/// where all is told.
std::string line_of(std::string_view promise, const std::string& how, std::string_view known,
                    bool tells_all);

/// Memory that processes share from a fork() on; nobody frees it.
void* allocate_shared(std::size_t bytes);

template <class T, class... Arguments>
T& make_shared_by_processes(Arguments&&... arguments) {
  return *new (allocate_shared(sizeof(T))) T(std::forward<Arguments>(arguments)...);
}

}  // namespace byzccl::test
