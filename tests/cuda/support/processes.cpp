// SPDX-License-Identifier: MIT
#include "tests/cuda/support/processes.hpp"

#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <byzccl/error.hpp>
#include <chrono>
#include <cstddef>
#include <cstring>
#include <exception>
#include <span>
#include <thread>
#include <vector>

namespace byzccl::test {
namespace {

constexpr int kMostRanks = 8;
constexpr std::size_t kMaxBytes = 4096;  ///< per rank and round
constexpr unsigned kSeconds = 200;

struct Board {
  std::atomic<int> come[2];
  std::byte given[2][kMostRanks * kMaxBytes];
  char failures[kMostRanks][256];
};

/// Rounds alternate between two buffers, which suffices because no rank gets two rounds ahead.
class Rounds {
 public:
  Rounds(Board& board, int rank, int ranks) : board_(board), rank_(rank), ranks_(ranks) {}

  std::span<const std::byte> operator()(std::span<const std::byte> own) {
    BYZCCL_CHECK(own.size() <= kMaxBytes, "at most ", kMaxBytes, " bytes, got ", own.size());
    const int side = round_ % 2;
    const int all = ranks_ * (round_++ / 2 + 1);
    std::memcpy(board_.given[side] + own.size() * static_cast<std::size_t>(rank_), own.data(),
                own.size());
    ++board_.come[side];
    while (board_.come[side] < all) std::this_thread::sleep_for(std::chrono::microseconds(100));
    return {board_.given[side], own.size() * static_cast<std::size_t>(ranks_)};
  }

 private:
  Board& board_;
  const int rank_;
  const int ranks_;
  int round_ = 0;
};

}  // namespace

std::string run_processes(
    int ranks, const std::function<std::string(int rank, const Gather& gather)>& reduce) {
  BYZCCL_CHECK(ranks <= kMostRanks, "at most ", kMostRanks, " ranks, got ", ranks);
  void* const memory =
      mmap(nullptr, sizeof(Board), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  BYZCCL_CHECK(memory != MAP_FAILED, "no memory for the board");
  Board& board = *new (memory) Board{};
  std::vector<pid_t> processes;
  for (int rank = 0; rank < ranks; ++rank) {
    const pid_t process = fork();
    if (process == 0) {
      alarm(kSeconds);
      std::string failure;
      try {
        failure = reduce(rank, Rounds(board, rank, ranks));
      } catch (const std::exception& error) {
        failure = error.what();
      }
      failure.copy(board.failures[rank], sizeof board.failures[rank] - 1);
      _exit(failure.empty() ? 0 : 1);
    }
    processes.push_back(process);
  }
  std::string failures;
  for (int rank = 0; rank < ranks; ++rank) {
    int status = -1;
    waitpid(processes[static_cast<std::size_t>(rank)], &status, 0);
    if (status == 0) continue;
    failures += concat("rank ", rank, " ended with ", status, ": ", board.failures[rank], "\n");
  }
  munmap(memory, sizeof(Board));
  return failures;
}

}  // namespace byzccl::test
