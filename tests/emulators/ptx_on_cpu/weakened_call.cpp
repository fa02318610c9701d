// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/weakened_call.hpp"

#include <signal.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

#include <byzccl/aggregate.hpp>
#include <byzccl/cuda.hpp>
#include <chrono>
#include <cstdlib>
#include <deque>
#include <iostream>
#include <limits>
#include <stdexcept>
#include <vector>

#include "ptx_on_cpu/grid.hpp"
#include "support/catch.hpp"
#include "tests/cuda/support/fused_ranks.hpp"

namespace byzccl::test {
namespace {

constexpr int kRanks = 3;
constexpr std::int64_t kColumns = 6 * 1024 + 5;  // several strips for each block
/// The limit is on CPU time, so that a correct call on a busy machine does not count as a hang.
constexpr int kMostSeconds = 5;

std::vector<Row> vectors_of(const WeakenedCall& call, std::uint64_t seed) {
  std::vector<Row> rows = random_stack(kRanks, kColumns, DType::kFloat32, seed);
  for (std::int64_t i = 0; call.has_nan && i < kColumns; ++i) {
    rows.back().set(i, std::numeric_limits<double>::quiet_NaN());
  }
  return rows;
}

/// Runs two all-reduces of different vectors, and returns whether both are bitwise correct on every
/// rank. Kernels on each rank's stream write its input and read its result, so a peer must neither
/// read too early nor write too late. A rank may free its control block once it has finished, so no
/// peer may change that block afterwards.
bool is_right(const WeakenedCall& call) {
  const FusedRanks ranks(kRanks);
  const Rule rule = Rule::parse(call.rule);
  std::vector<Row> want;
  std::deque<DeviceRow> sources;  // [runs, ranks]
  std::deque<FusedRun> runs;
  for (const std::uint64_t seed : {1, 2}) {
    const auto rows = vectors_of(call, seed);
    want.emplace_back(kColumns, DType::kFloat32);
    aggregate(pointers(rows), kColumns, DType::kFloat32, rule, want.back().data());
    for (const Row& row : rows) sources.emplace_back(row, ranks.stream(0));
    runs.emplace_back(ranks, random_stack(kRanks, kColumns, DType::kFloat32, seed + 2), kColumns,
                      DType::kFloat32, rule,
                      FusedSetting{.shape = call.shape,
                                   .most_blocks = 2,
                                   .in_place = true,
                                   .limit = std::chrono::hours(1)});
  }
  auto source = sources.begin();
  for (const FusedRun& run : runs) {
    for (int rank = 0; rank < kRanks; ++rank) {
      const auto copy = [&](const void* from, void* to) {
        const void* const x[] = {from};
        cuda::aggregate(x, kColumns, DType::kFloat32, Rule::parse("mean"), to, ranks.stream(rank));
      };
      void* const own = source++->data();
      copy(own, run.calls()[rank].out[rank]);
      run.enqueue(rank);
      copy(run.calls()[rank].out[rank], own);
    }
  }
  constexpr std::size_t kBytes = sizeof(kernels::PeerControl);
  std::vector at_end(kRanks, std::vector<std::byte>(kBytes));
  for (int rank = 0; rank < kRanks; ++rank) {
    cuda::check(cudaMemcpyAsync(at_end[rank].data(), ranks.control()[rank], kBytes,
                                cudaMemcpyDeviceToHost, ranks.stream(rank)),
                "cudaMemcpyAsync");
  }
  for (int rank = 0; rank < kRanks; ++rank) wait_for(ranks.stream(rank));
  bool right = true;
  for (int rank = 0; rank < kRanks; ++rank) {
    for (std::size_t k = 0; k < runs.size(); ++k) {
      right = right && runs[k].output(rank).same_bits(want[k]);
    }
    right = right && ranks.fault(rank).rank == -1 &&
            download<std::byte>(ranks.control()[rank], kBytes, ranks.stream(rank)) == at_end[rank];
  }
  return right;
}

[[noreturn]] void make_and_exit(const WeakenedCall& call, const std::string& change) {
  for (const int number : {SIGABRT, SIGSEGV}) signal(number, SIG_DFL);  // or Catch2 reports them
  if (!change.empty()) setenv("PTX_WEAKEN", (call.kernel + " " + change).c_str(), 1);
  setenv("PTX_SEED", std::to_string(ptx_on_cpu::seed() + call.seed).c_str(), 1);
  if (call.rank_lags) setenv("PTX_LAG", "1", 1);
  const itimerval limit{.it_interval = {}, .it_value = {.tv_sec = kMostSeconds, .tv_usec = 0}};
  setitimer(ITIMER_VIRTUAL, &limit, nullptr);
  try {
    _exit(static_cast<int>(is_right(call) ? Verdict::kRight : Verdict::kWrong));
  } catch (const std::out_of_range&) {
    _exit(static_cast<int>(Verdict::kNoSuchChange));
  } catch (const std::exception& error) {
    std::cerr << error.what() << std::endl;
    std::abort();
  }
}

}  // namespace

CallOutcome outcome_of(const WeakenedCall& call, const std::string& change) {
  int ends[2];
  REQUIRE(pipe(ends) == 0);
  const pid_t process = fork();
  if (process == 0) {
    dup2(ends[1], STDERR_FILENO);
    make_and_exit(call, change);
  }
  close(ends[1]);
  CallOutcome outcome;
  char text[512];
  for (ssize_t count = 0; (count = ::read(ends[0], text, sizeof text)) > 0;) {
    outcome.said.append(text, static_cast<std::size_t>(count));
  }
  close(ends[0]);
  int status = 0;
  waitpid(process, &status, 0);
  const auto says = [&](const char* part) { return outcome.said.find(part) != std::string::npos; };
  if (WIFEXITED(status)) {
    outcome.verdict = static_cast<Verdict>(WEXITSTATUS(status));
  } else if (WTERMSIG(status) == SIGVTALRM) {
    outcome.verdict = Verdict::kHang;
  } else {
    CAPTURE(call.kernel, change, outcome.said);
    REQUIRE(says(", warp "));  // a crash of the test itself does not count as detection
    outcome.verdict = says("races with") ? Verdict::kRace : Verdict::kFault;
  }
  return outcome;
}

}  // namespace byzccl::test
