// SPDX-License-Identifier: MIT
// Runs many seeds of a simulation on all cores.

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
  std::string_view command;  ///< the command that runs it, such as "make simulate"
  /// @param tells_all  whether to print everything that happened
  /// @return a line for each violated guarantee
  std::function<std::string(std::uint64_t seed, bool tells_all)> play;
  /// The summary over all seeds. Several processes run the seeds, so the counts must be in shared
  /// memory.
  std::function<std::string()> table;
};

/// Takes the program's arguments, FIRST:LAST [SECONDS]. For a single seed, it prints everything
/// that happened.
/// @return the exit status
int play_seeds(int count, char** arguments, const Game& game);

/// The line for a violated guarantee, for Game::play. A `known` weakness gives no line, and is only
/// printed if `tells_all`.
std::string line_of(std::string_view promise, const std::string& how, std::string_view known,
                    bool tells_all);

/// Allocates memory that processes share after a fork(). It is never freed.
void* allocate_shared(std::size_t bytes);

template <class T, class... Arguments>
T& make_shared_by_processes(Arguments&&... arguments) {
  return *new (allocate_shared(sizeof(T))) T(std::forward<Arguments>(arguments)...);
}

}  // namespace byzccl::test
