// SPDX-License-Identifier: MIT
// Ranks and devices that hang or abort during a fused all_reduce.

#include <cuda_runtime_api.h>

#include <atomic>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <latch>
#include <memory>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "csrc/device/cuda/peer_kernels.hpp"
#include "csrc/device/cuda/stream_event.hpp"
#include "csrc/faults/peer_errors.hpp"
#include "kernels/fused/peer_control.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::fused_collective_faults_test {
namespace {

using test::Bytes;
using test::Devices;
using test::expect;
using test::NcclRank;
using test::Wish;

constexpr DType kF32 = DType::kFloat32;

constexpr std::chrono::milliseconds kTimeout{test::kInstrumented ? 5000 : 1500};

struct Fault {
  std::string said;  ///< empty: the call succeeded
  std::vector<int> suspects;
};

Fault fault_of(Pending pending) {
  try {
    pending.report();
  } catch (const TransportError& error) {
    return {error.what(), error.suspects()};
  }
  return {};
}

/// A rank that polls nothing while it is stuck.
struct Polls {
  test::Script script() {
    return {.poll = [this](Transport& inner) {
      while (stuck) std::this_thread::sleep_for(std::chrono::milliseconds(5));
      try {
        inner.poll();
      } catch (const PeerError& error) {
        collective::FaultReport report;
        collective::note_cause(error, report);
        if (error.timed_out() && !report.was_interrupted) claims_timeout = true;
        if (!hides_kernel_fault || !error.timed_out()) throw;
      }
    }};
  }

  std::atomic<bool> stuck{false};
  std::atomic<bool> claims_timeout{false};
  /// The host then times out by itself, as it does if its kernel has started late.
  std::atomic<bool> hides_kernel_fault{false};
};

/// How the second call of three ranks travels, and who notices that a device stops before it.
struct Stop {
  Algorithm algorithm = Algorithm::kSharded;
  std::string table = "";
  int adds = 1;
  bool host_stops = true;  ///< the rank's worker stops too
  int witnesses =
      2;  ///< how many of the other hosts learn from their kernels which rank was missing
};

/// All ranks must blame the rank that stops alone.
void stop_a_rank(const Stop& stop, const test::Signal& is_waiting) {
  constexpr int kLate = 1;
  std::atomic<int> ended{0};
  const auto run = [&](NcclRank& rank) {
    Polls polls;
    const auto transport = test::scripted(rank.transport, polls.script());
    Communicator communicator(transport, {.algorithm = stop.algorithm,
                                          .fused = Fused::kRequire,
                                          .fused_table = stop.table,
                                          .timeout = kTimeout});
    Bytes x(4000);
    const Rule krum = Rule::parse("krum(f=0)");
    const auto call = [&] {
      if (stop.adds == 1) return communicator.all_reduce(x.data(), 1000, kF32, krum);
      Exchange exchange = communicator.begin(krum);
      for (int i = 0; i < stop.adds; ++i) exchange.add(x.data() + 1000 * i, 250, kF32);
      return exchange.finish();
    };
    call().report();
    const cuda::Stream stream;
    communicator.use_stream(stream.get());
    if (communicator.rank() == kLate) {
      test::Gate gate(stream.get());
      Pending pending = call();
      pending.wait();  // Its headers are sent, so that only the others' kernels can miss it.
      polls.stuck = stop.host_stops;
      if (!test::kTsan) is_waiting();  // TSan has room for the lanes of one group.
      while (ended < 2) std::this_thread::sleep_for(std::chrono::milliseconds(5));
      gate.open();
      polls.stuck = false;
      const auto [said, suspects] = fault_of(pending);
      return expect(suspects == std::vector<int>{kLate}, "the late rank was told: " + said);
    }
    polls.hides_kernel_fault = communicator.rank() / 2 >= stop.witnesses;
    const auto since = std::chrono::steady_clock::now();
    const auto [said, suspects] = fault_of(call());
    const auto took = std::chrono::steady_clock::now() - since;
    ++ended;
    expect(!polls.claims_timeout, "a kernel's shorter limit was reported as the timeout");
    expect(took < (test::kInstrumented ? 8 : 3) * kTimeout, "the error came several timeouts late");
    expect(suspects == std::vector<int>{kLate} && !said.starts_with("contested"), said);
  };
  test::run_nccl(3, run, test::Way::kControl, std::chrono::seconds(60), {.timeout = kTimeout});
}

void stop_ranks(const std::vector<Stop>& stops) {
  const Devices devices(3);
  test::run_overlapping(stops.size(), [&](std::size_t i, const test::Signal& is_waiting) {
    stop_a_rank(stops[i], is_waiting);
  });
}

TEST_CASE("a rank that stops, and its device with it, is the only one that others name") {
  const std::string shards = "3 sharded 0 kernel";
  const int several = test::kTsan ? 1 : 3;  // under TSan, more kernels would exceed the timeout
  // The test of the next communicator stops a rank in a one-shot call.
  stop_ranks({{.table = shards}, {.table = shards, .adds = several}, {Algorithm::kRing}});
}

TEST_CASE("a rank whose device stops is named alone, however few kernels have missed it in time") {
  stop_ranks({{.host_stops = false, .witnesses = 0},
              {.host_stops = false, .witnesses = 1},
              {.witnesses = 0},
              {.witnesses = 1}});
}

TEST_CASE("after a time-out, the next communicator fuses again") {
  stop_ranks({Stop{}});
  // By then the memory that records the fault has been reused.
  std::this_thread::sleep_for(2 * kTimeout);
  const Devices devices(3);
  test::run_nccl(3, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire});
    std::vector<float> x(1000, static_cast<float>(communicator.rank()));
    communicator.all_reduce(x.data(), 1000, kF32, Rule::parse("median")).report();
    expect(x == std::vector<float>(1000, 1), "not the median");
  });
}

TEST_CASE("a kernel that times out leaves NaN for the caller's later work, before any abort") {
  const Devices devices(2);
  std::latch has_looked(1);
  test::run_nccl(2, [&](NcclRank& rank) {
    Polls polls;
    const auto transport = test::scripted(rank.transport, polls.script());
    // The test of the result would add a sum of NCCL, which ends only with the abort.
    Communicator communicator(
        transport, {.fused = Fused::kRequire, .timeout = kTimeout, .tests_results = false});
    const cuda::Stream stream;
    communicator.use_stream(stream.get());
    const auto gate =
        communicator.rank() == 1 ? std::make_unique<test::Gate>(stream.get()) : nullptr;
    Bytes x(40);
    Pending pending = communicator.all_reduce(x.data(), 10, kF32, Rule::parse("mean"));
    pending.wait();
    if (gate) {
      has_looked.wait();
      gate->open();
    }
    polls.stuck = true;
    cuda::synchronize(stream.get());
    const Bytes seen = x;
    polls.stuck = false;
    if (!gate) has_looked.count_down();
    expect(!fault_of(pending).said.empty(), "no error");
    expect(seen == Bytes(40, std::byte{0xff}), "a part of the result is not NaN");
  });
}

TEST_CASE("the host learns from a kernel which rank was missing, and in which phase") {
  using kernels::WaitPoint;
  const auto [phase, words] =
      GENERATE(table<WaitPoint, std::string>({{WaitPoint::kReady, "to the start"},
                                              {WaitPoint::kPass, "with its part of a fused ring"},
                                              {WaitPoint::kSums, "with its sums"},
                                              {WaitPoint::kDone, "with its part of the output"}}));
  const cuda::Stream stream;
  const auto control = std::make_shared<kernels::PeerControl>();
  control->fault = kernels::Fault{phase, 2}.word();
  const auto signals = std::make_shared<cuda::PeerKernels>();
  signals->set_control(control);
  const auto end = signals->record_end(stream.get());
  cuda::synchronize(stream.get());
  CHECK(!end->reached());
  const auto [rank, said] = signals->fault(0).value();
  CHECK(rank == 2);
  CHECK(said.starts_with("rank 2 did not come " + words));
}

TEST_CASE("a device that hangs is noticed in time by a call that needs more memory") {
  const Devices devices(3);
  const Wish wish("1");
  std::atomic<int> ended{0};
  test::run_nccl(3, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.timeout = kTimeout});
    const cuda::Stream stream;
    communicator.use_stream(stream.get());
    const bool hangs = communicator.rank() == 2;
    const auto gate = hangs ? std::make_unique<test::Gate>(stream.get()) : nullptr;
    const std::jthread opens([&] {
      while (ended < 2) std::this_thread::sleep_for(std::chrono::milliseconds(5));
      if (gate) gate->open();
    });
    Bytes x(4000);
    Pending by_messages =
        communicator.reduce(x.data(), 1000, kF32, Rule::parse("krum(f=0)"), /*root=*/0);
    const auto [said, suspects] =
        fault_of(communicator.all_reduce(x.data(), 1000, kF32, Rule::parse("mean")));
    ++ended;
    expect(!said.empty(), "nobody noticed");
  });
}

TEST_CASE("a rank that gives up ends the kernels of the others at once") {
  constexpr std::chrono::milliseconds kLong{60'000};
  const Devices devices(3);
  std::atomic<int> ended{0};
  test::run_nccl(3, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire, .timeout = kLong});
    Bytes x(4000);
    const auto call = [&] {
      return communicator.all_reduce(x.data(), 1000, kF32, Rule::parse("krum(f=0)"));
    };
    call().report();
    const auto start = Clock::now();
    const cuda::Stream stream;
    if (communicator.rank() == 2) {
      communicator.use_stream(stream.get());
      test::Gate gate(stream.get());
      Pending pending = call();
      pending.wait();  // all ranks have enqueued the call, but this rank's kernel does not start
      const std::jthread gives_up([&] { communicator.abort("it has had enough"); });
      while (ended < 2) std::this_thread::sleep_for(std::chrono::milliseconds(5));
      gate.open();
      return;
    }
    const auto [said, suspects] = fault_of(call());
    ++ended;
    expect(suspects == std::vector<int>{2}, said);
    expect(Clock::now() - start < kLong / 2, "too late");
  });
}

}  // namespace
}  // namespace byzccl::fused_collective_faults_test
