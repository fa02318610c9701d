// SPDX-License-Identifier: MIT
// Fused kernels that synchronize through NCCL windows, on the emulators. If any rank lacks windows,
// all use CUDA IPC memory. The other test programs link an NCCL emulator without windows.

#include "cuda_on_cpu/nccl_windows.hpp"

#include <atomic>
#include <byzccl/byzccl.hpp>
#include <byzccl/cuda.hpp>
#include <chrono>
#include <latch>
#include <string>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_windows_test {
namespace {

using cuda_on_cpu::nccl_windows;
using cuda_on_cpu::open_nccl_windows;
using test::Bytes;
using test::Devices;
using test::expect;
using test::NcclRank;

constexpr DType kF32 = DType::kFloat32;
constexpr int kRanks = 3;

/// Sets the behaviour of NCCL's windows until the end of a test.
struct WindowScope {
  explicit WindowScope(const cuda_on_cpu::NcclWindows& settings) { nccl_windows() = settings; }
  ~WindowScope() { nccl_windows() = {}; }
  WindowScope(const WindowScope&) = delete;
  WindowScope& operator=(const WindowScope&) = delete;
};

Bytes aggregated(std::int64_t d, const Rule& rule) {
  const cuda::Stream stream;
  std::vector<Bytes> x;
  std::vector<const void*> rows;
  for (int rank = 0; rank < kRanks; ++rank) x.push_back(test::random_vector(rank, d, kF32));
  for (const Bytes& row : x) rows.push_back(row.data());
  Bytes out(x[0].size());
  cuda::aggregate(rows, d, kF32, rule, out.data(), stream.get());
  cuda::synchronize(stream.get());
  return out;
}

/// Runs two reductions, the second of which needs more memory. Both must be fused.
void reduce(bool by_windows, const CommunicatorOptions& way,
            std::chrono::milliseconds timeout = std::chrono::seconds(60)) {
  const Rule krum = Rule::parse("krum(f=0)");
  const Bytes want[] = {aggregated(1030, krum), aggregated(5'400, krum)};
  test::run_nccl(
      kRanks,
      [&](NcclRank& rank) {
        CommunicatorOptions options = way;
        options.fused = Fused::kRequire;
        Communicator communicator(rank.transport, options);
        for (const Bytes& out : want) {
          const auto d = std::ssize(out) / 4;
          Bytes x = test::random_vector(communicator.rank(), d, kF32);
          communicator.all_reduce(x.data(), d, kF32, krum).report();
          expect(x == out, concat("other bits for d = ", d));
          expect((open_nccl_windows() > 0) == by_windows, "another way to the memory");
        }
      },
      test::Way::kControl, timeout);
  CHECK(open_nccl_windows() == 0);
}

const CommunicatorOptions kSharded{.fused_table = "3 sharded 0 kernel"};

TEST_CASE("kernels meet in NCCL's windows where it tells where they are") {
  const Devices devices(kRanks);
  reduce(true, kSharded);
  reduce(true, {});
  reduce(true, {.algorithm = Algorithm::kRing});
}

TEST_CASE("where one rank's window is refused, all ranks take CUDA's handles") {
  const Devices devices(kRanks);
  const WindowScope windows({.refuses = 1});
  reduce(false, kSharded, std::chrono::seconds(test::kInstrumented ? 10 : 3));
}

TEST_CASE("where NCCL has no symmetric windows, ranks take CUDA's handles") {
  const Devices devices(kRanks);
  const WindowScope windows({.symmetric = false});
  reduce(false, kSharded);
}

TEST_CASE("if the communicator for windows cannot be made, the one for messages still works") {
  const Devices devices(kRanks);
  const cuda_on_cpu::WorldScope scope;
  cuda_on_cpu::nccl_world().most_communicators = kRanks;
  reduce(false, kSharded);
}

TEST_CASE("a destructor does not wait for the abort of the communicator for windows") {
  const Devices devices(2);
  const cuda_on_cpu::WorldScope scope;
  std::atomic<int> destroyed{0};
  test::run_nccl(2, [&](NcclRank& rank) {
    expect(open_nccl_windows() > 0, "the self-test has opened no window");
    cuda_on_cpu::hang_aborts(true);
    rank.device.reset();
    rank.transport.reset();
    if (++destroyed == 2) cuda_on_cpu::hang_aborts(false);
  });
}

TEST_CASE("if peer access is reported but does not work, all ranks use messages and one says why") {
  // Otherwise the self-test runs in the first call.
  const bool tests_when_made = GENERATE(true, false);
  const Devices devices(kRanks);
  const WindowScope windows({.isolated = 1});
  const test::ShortSelfTest short_test;
  const Rule krum = Rule::parse("krum(f=0)");
  const Bytes want = aggregated(1030, krum);
  std::vector<std::vector<std::string>> lines(kRanks);
  const auto run = [&](NcclRank& rank) {
    auto& own = lines[static_cast<std::size_t>(rank.transport->rank())];
    Communicator communicator(rank.transport,
                              {.warn = [&](const std::string& line) { own.push_back(line); }});
    for (int step = 0; step < 2; ++step) {
      Bytes x = test::random_vector(communicator.rank(), 1030, kF32);
      expect(!communicator.all_reduce(x.data(), 1030, kF32, krum).report().fused, "a kernel");
      expect(x == want, "other bits");
    }
  };
  test::run_nccl(kRanks, run, test::Way::kControl, std::chrono::seconds(60),
                 {.fused = tests_when_made ? Fused::kAuto : Fused::kNever});
  const std::string reason =
      "using NCCL messages instead of the fused kernels: the self-test failed on rank 0: the GPUs "
      "did not reach each other within 200 ms";
  CHECK(lines == std::vector<std::vector<std::string>>{{reason}, {}, {}});
}

TEST_CASE("a rank that gives up leaves no window open") {
  const Devices devices(kRanks);
  std::latch past_first_call(kRanks);  // an abort would end calls that other ranks are still in
  test::run_nccl(kRanks, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire});
    Bytes x(4000);
    const auto call = [&] {
      return communicator.all_reduce(x.data(), 1000, kF32, Rule::parse("krum(f=0)"));
    };
    call().report();
    expect(open_nccl_windows() > 0, "another way to the memory");
    past_first_call.arrive_and_wait();
    if (communicator.rank() == 2) return communicator.abort("it has had enough");
    const std::string said = test::message_of<TransportError>([&] { call().report(); });
    expect(said.find("it has had enough") != std::string::npos, said);
  });
  CHECK(open_nccl_windows() == 0);
}

TEST_CASE("windows out of reach are none, and the reason is that of the handles") {
  const Devices devices(2, false);
  std::vector<std::string> said(2);
  test::run_nccl(2, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire});
    Bytes x(40);
    said[static_cast<std::size_t>(communicator.rank())] = test::message_of<InvalidArgument>(
        [&] { communicator.all_reduce(x.data(), 10, kF32, Rule::parse("mean")).wait(); });
  });
  for (const std::string& text : said) {
    CHECK(text.ends_with("cannot be one kernel: rank 0: device 0 cannot reach device 1"));
  }
}

}  // namespace
}  // namespace byzccl::nccl_windows_test
