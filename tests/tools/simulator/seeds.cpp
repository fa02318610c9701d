// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/seeds.hpp"

#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <byzccl/cpu.hpp>
#include <byzccl/error.hpp>
#include <charconv>
#include <chrono>
#include <cstdlib>
#include <iostream>
#include <map>
#include <thread>

namespace byzccl::test {
namespace {

using RealClock = std::chrono::steady_clock;

/// The memory limit. No scenario needs a tenth of it.
constexpr long kMostKilobytes = 1 << 20;

struct Seeds {
  std::uint64_t first = 0;
  std::uint64_t last = 0;  ///< exclusive
};

/// Parses a number and removes it from the front of `text`.
bool take_number(std::string_view& text, std::uint64_t& number) {
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  text.remove_prefix(static_cast<std::size_t>(end - text.data()));
  return error == std::errc();
}

bool parse(std::string_view text, Seeds& seeds) {
  if (!take_number(text, seeds.first) || !text.starts_with(':')) return false;
  text.remove_prefix(1);
  return take_number(text, seeds.last) && text.empty() && seeds.first < seeds.last;
}

std::string replay(const Game& game, std::uint64_t seed) {
  return concat(game.command, " SEEDS=", seed, ":", seed + 1);
}

/// @return whether all guarantees held, apart from known weaknesses
bool play_seed(const Game& game, std::uint64_t seed, bool tells_all) {
  std::string broken = game.play(seed, tells_all);
  rusage usage = {};
  getrusage(RUSAGE_SELF, &usage);
  if (usage.ru_maxrss > kMostKilobytes) broken += "  it took more than a gigabyte\n";
  if (broken.empty()) return true;
  std::cout << concat("seed ", seed, " broke what is promised; ", replay(game, seed), "\n", broken)
            << std::flush;
  return false;
}

/// Memory that the processes share.
struct Board {
  explicit Board(Seeds seeds) : next(seeds.first) {}
  std::atomic<std::uint64_t> next;
  std::atomic<std::uint64_t> failures = 0;
  std::atomic<std::uint64_t> playing[256] = {};  // by process
};

int play_all(const Game& game, Seeds seeds, std::chrono::seconds time) {
  Board& board = make_shared_by_processes<Board>(seeds);
  const auto begin = RealClock::now();
  const int processes = static_cast<int>(std::clamp(std::thread::hardware_concurrency(), 1u, 256u));
  std::map<pid_t, int> children;
  for (int process = 0; process < processes; ++process) {
    const pid_t child = fork();
    if (child != 0) {
      children[child] = process;
      continue;
    }
    while (RealClock::now() - begin < time && board.failures < 10) {
      const std::uint64_t seed = board.next++;
      if (seed >= seeds.last) break;
      board.playing[process] = seed;
      if (!play_seed(game, seed, false)) ++board.failures;
    }
    std::_Exit(0);
  }
  while (!children.empty()) {
    int status = 0;
    const pid_t child = wait(&status);
    const std::uint64_t seed = board.playing[children.at(child)];
    children.erase(child);
    if (status == 0) continue;
    ++board.failures;
    std::cout << "seed " << seed << " ended its process; " << replay(game, seed) << "\n";
  }
  const std::uint64_t end = std::min(board.next.load(), seeds.last);
  const std::chrono::duration<double> took = RealClock::now() - begin;
  std::cout << game.table() << "\nSeeds " << seeds.first << " to " << end << " in "
            << static_cast<int>(took.count()) << " s, " << board.failures
            << " broke what is promised.\n";
  if (end < seeds.last) {
    std::cout << "Go on with: " << game.command << " SEEDS=" << end << ":" << seeds.last << "\n";
  }
  return board.failures == 0 ? 0 : 1;
}

}  // namespace

std::string line_of(std::string_view promise, const std::string& how, std::string_view known,
                    bool tells_all) {
  if (known.empty()) return concat("  ", promise, ": ", how, "\n");
  if (tells_all) std::cout << "known to be weak, " << known << ": " << how << "\n";
  return "";
}

void* allocate_shared(std::size_t bytes) {
  void* const memory =
      mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) throw std::bad_alloc();
  return memory;
}

int play_seeds(int count, char** arguments, const Game& game) {
  Seeds seeds;
  std::uint64_t seconds = std::uint64_t{1} << 30;
  std::string_view time = count > 2 ? arguments[2] : "";
  if (count < 2 || !parse(arguments[1], seeds) || (count > 2 && !take_number(time, seconds))) {
    std::cerr << "usage: " << arguments[0] << " FIRST:LAST [SECONDS]\n";
    return 2;
  }
  set_threads(1);
  if (seeds.last > seeds.first + 1) return play_all(game, seeds, std::chrono::seconds(seconds));
  return play_seed(game, seeds.first, true) ? 0 : 1;
}

}  // namespace byzccl::test
