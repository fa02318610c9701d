// SPDX-License-Identifier: MIT
// Reductions over NCCL in which a rank stops between its header and its payload. All other ranks
// blame it in time, and nothing hangs.

#include <cuda_runtime_api.h>

#include <atomic>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <functional>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"
#include "tests/cuda/support/stopping.hpp"

namespace byzccl::nccl_collective_faults_test {
namespace {

using cuda_on_cpu::nccl_world;
using cuda_on_cpu::WorldScope;
using std::chrono::milliseconds;
using test::Bytes;
using test::expect;
using test::kStopPatience;
using test::kStopRule;
using test::kStopTimeout;
using test::NcclRank;
using test::run_nccl;

/// Returns the error on a rank that did not stop. The rank may complete some steps first.
std::optional<TransportError> failure_of(Communicator& communicator, Bytes& x,
                                         const std::string& rule) {
  const auto start = Clock::now();
  return test::thrown_by<TransportError>([&] {
    while (Clock::now() - start < kStopPatience) {
      Pending pending =
          communicator.all_reduce(x.data(), std::ssize(x) / 4, DType::kFloat32, Rule::parse(rule));
      pending.wait();
      while (!pending.done()) std::this_thread::sleep_for(milliseconds(2));
    }
  });
}

/// Runs the rank that stops before batch number `batch`, until the others have finished.
void stop(NcclRank& rank, const CommunicatorOptions& options, int batch, const std::string& rule,
          const std::function<bool()>& others_ended) {
  Bytes x(4000);
  test::Stop stopping;
  Communicator communicator(test::scripted(rank.transport, stopping.before_batch(batch)), options);
  const std::jthread release([&] {
    while (!others_ended()) std::this_thread::sleep_for(milliseconds(5));
    stopping.released = true;
  });
  const auto error = failure_of(communicator, x, rule);
  expect(stopping.stopped && error.has_value(), "it went on");
}

/// One of three ranks stops before a batch. The others must name it in time, and in later calls.
void check_stop(const CommunicatorOptions& options, int batches, test::Way way, int stops) {
  constexpr int kSize = 3;
  std::atomic<int> done{0};
  run_nccl(
      kSize,
      [&](NcclRank& rank) {
        const int self = rank.transport->rank();
        Bytes x(4000);
        if (self == stops) {
          return stop(rank, options, batches, kStopRule, [&] { return done == kSize - 1; });
        }
        Communicator communicator(rank.transport, options);
        const auto start = Clock::now();
        const auto error = failure_of(communicator, x, kStopRule);
        const auto took = Clock::now() - start;
        ++done;
        expect(error.has_value(), "no error");
        expect(error->suspects() == std::vector<int>{stops}, error->what());
        expect(took < kStopPatience, "too late");
        const std::string again = test::message_of<TransportError>([&] {
          communicator.all_reduce(x.data(), 10, DType::kFloat32, Rule::parse("mean")).wait();
        });
        expect(again == error->what(), "another error the second time: " + again);
      },
      way, kStopTimeout);
}

TEST_CASE("a rank that stops between header and payload is named by all others") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const int batches = GENERATE(0, 4);  // in the first step, and in a later one
  const Integrity integrity =
      test::kTsan ? Integrity::kNone : GENERATE(Integrity::kNone, Integrity::kAudited);
  // The sample has each pair of the three choices.
  const int choices =
      (algorithm == Algorithm::kRing) + (batches > 0) + (integrity != Integrity::kNone);
  if (choices % test::stride(2) != 0) return;
  CAPTURE(to_text(algorithm), batches, to_text(integrity));
  check_stop({.algorithm = algorithm, .integrity = integrity, .timeout = kStopTimeout}, batches,
             test::Way::kControl, 1);
}

TEST_CASE("ranks that know only the id name the rank that stops") {
  check_stop({.timeout = kStopTimeout}, 4, test::Way::kId, 2);
}

TEST_CASE("a rank that gives up between header and payload is named, whatever NCCL says") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const WorldScope scope;
  nccl_world().tells_peers = GENERATE(false, true);
  const Integrity integrity =
      test::kTsan ? Integrity::kNone : GENERATE(Integrity::kNone, Integrity::kChecked);
  CAPTURE(to_text(algorithm), nccl_world().tells_peers, to_text(integrity));
  run_nccl(
      3,
      [&](NcclRank& rank) {
        Bytes x(4000);
        Communicator communicator(
            rank.transport,
            {.algorithm = algorithm, .integrity = integrity, .timeout = kStopTimeout});
        if (rank.transport->rank() == 2) {
          communicator.all_reduce(x.data(), 1000, DType::kFloat32, Rule::parse(kStopRule)).report();
          return communicator.abort("it has had enough");
        }
        const auto error = failure_of(communicator, x, kStopRule);
        expect(error.has_value(), "no error");
        expect(error->suspects() == std::vector<int>{2}, error->what());
      },
      test::Way::kControl, kStopTimeout);
}

TEST_CASE("a rank that fails before its first payload is named long before the timeout") {
  constexpr milliseconds kLong{60'000};
  run_nccl(
      3,
      [&](NcclRank& rank) {
        Bytes x(4000);
        const int self = rank.transport->rank();
        const auto failing =
            test::scripted(rank.transport, test::fail_before_batch(self == 0 ? 0 : -1));
        Communicator communicator(failing, {.timeout = kLong});
        const auto start = Clock::now();
        std::string said;
        std::vector<int> suspects;
        try {
          communicator.all_reduce(x.data(), 1000, DType::kFloat32, Rule::parse(kStopRule)).report();
        } catch (const TransportError& error) {
          said = error.what();
          suspects = error.suspects();
        } catch (const std::exception& error) {
          said = error.what();
        }
        expect(said.find("out of memory") != std::string::npos, said);
        if (self != 0) expect(suspects == std::vector<int>{0}, said);
        expect(Clock::now() - start < kLong / 2, "too late");
      },
      test::Way::kControl, kLong);
}

TEST_CASE("a report of a step that failed on the device raises") {
  std::atomic<int> done{0};
  run_nccl(
      2,
      [&](NcclRank& rank) {
        Bytes x(4000);
        if (rank.transport->rank() == 1) {
          // Batches over `sharded`: shards, sums, result. The last one of the second step is
          // missing.
          return stop(rank, {.timeout = kStopTimeout}, 3 + 2, kStopRule, [&] { return done == 1; });
        }
        Communicator communicator(rank.transport, {.timeout = kStopTimeout});
        const auto call = [&] {
          return communicator.all_reduce(x.data(), 1000, DType::kFloat32, Rule::parse(kStopRule));
        };
        call().report();
        Pending second = call();
        second.wait();  // the whole call is enqueued
        const std::string said = test::message_of<TransportError>([&] { second.report(); });
        ++done;
        expect(said.find("rank 1") != std::string::npos, said);
        // The caller's work behind wait() has run, for example the optimizer's step.
        while (second.in_use()) std::this_thread::sleep_for(milliseconds(2));
        expect(x == Bytes(4000, std::byte{0xff}), "a part of the result is not NaN");
      },
      test::Way::kControl, kStopTimeout);
}

}  // namespace
}  // namespace byzccl::nccl_collective_faults_test
