// SPDX-License-Identifier: MIT
// Aborts on the emulator. They take bounded time even if NCCL's own abort hangs, memory that the
// device may still access is not freed, and no peer takes an incomplete result for a complete one.

#include <nccl.h>

#include <algorithm>
#include <atomic>
#include <byzccl/byzccl.hpp>
#include <byzccl/cuda.hpp>
#include <chrono>
#include <cmath>
#include <functional>
#include <latch>
#include <memory>
#include <optional>
#include <string>
#include <thread>
#include <tuple>
#include <vector>

#include "benchmarks/gpu/graph.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/faults/peer_errors.hpp"
#include "csrc/transport/nccl/ending.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_contracts.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/ledger.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"
#include "tests/cuda/support/stopping.hpp"

namespace byzccl::nccl_abort_test {
namespace {

using cuda_on_cpu::hang_aborts;
using cuda_on_cpu::nccl_communicators;
using cuda_on_cpu::WorldScope;
using std::chrono::milliseconds;
using test::expect;
using test::in;
using test::kStopPatience;
using test::kStopRule;
using test::kStopTimeout;
using test::NcclRank;
using test::Way;

constexpr milliseconds kBusy{20'000};  // extra time allowed for a busy machine

bool comes(const std::function<bool()>& condition) {
  const Deadline end = Clock::now() + kStopPatience;
  while (!condition() && Clock::now() < end) std::this_thread::sleep_for(milliseconds(2));
  return condition();
}

/// Like run_nccl(), but without its check for leftover communicators, which would run too early.
void run_two(Way way, const std::function<void(NcclRank&)>& fn) {
  auto ends = local_transports(2);
  const UniqueId id = unique_id();
  test::run(2, [&](int number) {
    NcclRank rank(way == Way::kId ? nccl_transport(id, number, 2, kStopTimeout)
                                  : nccl_transport(std::move(ends[number]), kStopTimeout));
    fn(rank);
  });
}

TEST_CASE("abort returns in time, and what a message may still write stays until it is over") {
  const Way way = GENERATE(Way::kControl, Way::kId);
  const WorldScope scope;
  const test::MemoryScope<> ledger;
  std::atomic<bool> gone{false};
  std::atomic<bool> sent{false};
  run_two(way, [&](NcclRank& rank) {
    const int peer = 1 - rank.transport->rank();
    const auto landing = rank.device->allocate_receive_buffer(64);
    auto* const bytes = static_cast<std::byte*>(landing.get());
    rank.connect();
    if (rank.transport->rank() == 1) {
      while (!gone) std::this_thread::sleep_for(milliseconds(2));
      rank.transport->send(peer, bytes, 64);  // into the buffer that the peer has abandoned
      rank.device->record_event()->wait();
      sent = true;
      while (nccl_communicators() == 2) std::this_thread::sleep_for(milliseconds(2));
      return;
    }
    auto target = rank.device->allocate_receive_buffer(64);
    auto received = rank.transport->recv(peer, target.get(), 64);
    hang_aborts(true);
    const auto start = Clock::now();
    rank.transport->abort();
    rank.transport->abort();
    expect(Clock::now() - start < kStopTimeout + kBusy, "abort took too long");
    expect(!rank.transport->let_go(), "the device has not let go");
    expect(test::thrown_by<PeerError>([&] { rank.transport->poll(); }).has_value(),
           "it was aborted");
    received.reset();
    target.reset();
    rank.device.reset();
    rank.transport.reset();  // destruction must not block
    expect(Clock::now() - start < kStopTimeout + kBusy, "destruction took too long");
    expect(ledger->out() > 1, "memory went that a message may still write");
    gone = true;
    while (!sent) std::this_thread::sleep_for(milliseconds(2));
    hang_aborts(false);
  });
  CHECK(comes([&] { return nccl_communicators() == 0 && ledger->out() == 0; }));
}

// device_contract_test covers every path, but is too slow for TSan.
TEST_CASE("a peer's abort leaves NaN and an error that names it, although its messages end") {
  using test::contracts::check_abort;
  CHECK_NOTHROW(check_abort({.fused = Fused::kNever, .planned = true}, Way::kId));
  CHECK_NOTHROW(
      check_abort({.algorithm = Algorithm::kSketched, .fused = Fused::kNever}, Way::kControl));
}

TEST_CASE("an abort releases the buffers although NCCL waits for a hung rank, as the exit does") {
  const WorldScope scope;
  cuda_on_cpu::nccl_world().abort_waits_for_peers = true;
  std::latch released(1);
  run_two(Way::kControl, [&](NcclRank& rank) {
    if (rank.transport->rank() == 1) return released.wait();
    const std::shared_ptr<void> release(nullptr, [&](void*) { released.count_down(); });
    rank.transport->abort();
    expect(comes([&] { return rank.transport->let_go(); }), "the buffers are still held");
    expect(!nccl::await_endings(milliseconds(10)), "NCCL has not waited for the other rank");
  });
  CHECK(nccl::await_endings(kStopPatience));
  CHECK(nccl_communicators() == 0);
}

TEST_CASE("a rank destroys its communicator while the other keeps its own") {
  std::atomic<bool> destroyed{false};
  test::run_nccl(2, [&](NcclRank& rank) {
    if (rank.transport->rank() == 1) {
      const bool in_time = comes([&] { return destroyed.load(); });
      return expect(in_time && nccl_communicators() == 2, "NCCL alone must wait for this rank");
    }
    rank.device.reset();
    rank.transport.reset();
    destroyed = true;
  });
}

TEST_CASE("receive buffers are freed when the device is done with them, not at the next call") {
  const test::MemoryScope<> ledger;
  test::run_nccl(2, [&](NcclRank& rank) {
    constexpr std::size_t kShardBytes = 4096;
    constexpr std::int64_t kColumns = 2 * kShardBytes / sizeof(float);
    std::vector<float> x(kColumns);
    Communicator communicator(rank.transport);
    communicator.all_reduce(x.data(), kColumns, DType::kFloat32, Rule::parse("mda(f=0)")).report();
    expect(comes([&] { return ledger->out(kShardBytes) == 0; }), "a shard is still allocated");
  });
}

TEST_CASE("work that is enqueued after an abort still counts as using the buffers") {
  const WorldScope scope;
  test::run_nccl(1, [&](NcclRank& rank) {
    rank.transport->abort();
    expect(comes([&] { return rank.transport->let_go(); }), "the first abort has ended");
    const cuda::Stream stream;
    test::Gate gate(stream.get());
    rank.device->wait_event(*rank.device->record_caller_event(stream.get()));
    const bool let_go_early = rank.transport->let_go();
    expect(gate.open() && !let_go_early, "the device has not let go");
    rank.transport->abort();
    expect(rank.transport->let_go(), "the second abort has waited for the device");
  });
}

TEST_CASE("a communicator whose device does not let go raises in time and says so") {
  const WorldScope scope;
  std::atomic<bool> done{false};
  run_two(Way::kControl, [&](NcclRank& rank) {
    std::vector<float> x(test::kTsan ? 300 : 3000, 1.0f);
    const auto call = [&](Communicator& communicator) {
      return communicator.all_reduce(x.data(), std::ssize(x), DType::kFloat32,
                                     Rule::parse(kStopRule));
    };
    const CommunicatorOptions options{.timeout = kStopTimeout};
    if (rank.transport->rank() == 1) {  // goes silent before its second payload
      test::Stop silent;
      Communicator communicator(test::scripted(rank.transport, silent.before_batch(3)), options);
      call(communicator).report();
      Pending second = call(communicator);
      while (!done) std::this_thread::sleep_for(milliseconds(2));
      silent.released = true;
      expect(!test::message_of<TransportError>([&] { second.report(); }).empty(), "no error");
      return;
    }
    const auto start = Clock::now();
    const std::shared_ptr<void> release(nullptr, [&](void*) {
      hang_aborts(false);
      done = true;
    });
    {
      Communicator communicator(rank.transport, options);
      call(communicator).report();
      hang_aborts(true);
      Pending pending = call(communicator);
      const std::string said = test::message_of<TransportError>([&] { pending.report(); });
      expect(said.find("rank 1") != std::string::npos, said);
      expect(said.find("may still read and write them") != std::string::npos, said);
      expect(pending.done(), "wait() does not wait");
      expect(pending.in_use(), "the device may touch x");
      Pending later = call(communicator);
      const std::string again = test::message_of<TransportError>([&] { later.wait(); });
      expect(again == said, again);
      expect(!later.in_use(), "a later call touches nothing");
      hang_aborts(false);
      done = true;
      expect(comes([&] { return !pending.in_use(); }), "it has let go by now");
    }
    expect(Clock::now() - start < 4 * kStopTimeout + kBusy, "too late");
  });
  CHECK(comes([] { return nccl_communicators() == 0; }));
}

TEST_CASE("an error of NCCL ends the wait for a header, and the late rank is not blamed") {
  const bool is_remote = GENERATE(false, true);
  const test::Script failing{.poll = [&](Transport&) {
    if (is_remote) throw collective::NetworkError("no route");
    throw NcclError("out of memory");
  }};
  const CommunicatorOptions options{.timeout = kStopPatience};
  std::atomic<bool> done{false};
  run_two(Way::kControl, [&](NcclRank& rank) {
    if (rank.transport->rank() == 1) {  // It is alive, but makes no call.
      const Communicator communicator(rank.transport, options);
      expect(comes([&] { return done.load(); }), "rank 0 has waited for its timeout");
      return;
    }
    Communicator communicator(test::scripted(rank.transport, failing), options);
    float x = 1.0F;
    const std::string said = test::message_of<TransportError>(
        [&] { communicator.all_reduce(&x, 1, DType::kFloat32, Rule::parse("mean")).report(); });
    done = true;
    expect(said.starts_with(is_remote ? "a connection between live ranks broke: on rank 0, no route"
                                      : "gave up: it failed: out of memory"),
           said);
  });
  CHECK(test::communicators_end());
}

TEST_CASE("a rank that hangs accepts the blame when NCCL reports the abort of its peer") {
  std::atomic<bool> has_verdict{false};
  test::Stop hang;
  test::Script hanging = hang.before_batch(0);
  hanging.poll = [&](Transport&) {
    if (has_verdict) throw collective::NetworkError("closed by the peer");
  };
  hanging.after_abort = [&] { hang.released = true; };
  run_two(Way::kControl, [&](NcclRank& rank) {
    const bool hangs = rank.transport->rank() == 1;
    Communicator communicator(hangs ? test::scripted(rank.transport, hanging) : rank.transport,
                              {.timeout = kStopTimeout});
    std::vector<float> x(300, 1.0F);
    const auto error = test::thrown_by<TransportError>([&] {
      communicator.all_reduce(x.data(), std::ssize(x), DType::kFloat32, Rule::parse(kStopRule))
          .report();
    });
    has_verdict = true;
    expect(error && error->suspects() == std::vector{1} && !error->contested(),
           error ? error->what() : "no error");
  });
  CHECK(test::communicators_end());
}

TEST_CASE("a rank that replays a larger call late writes neither into nor beyond a failed output") {
  // The result arrives by ncclAllGather, ncclAllReduce and ncclRecv, respectively.
  const std::string path = test::kTsan ? "reduce" : GENERATE("sharded", "sketched", "reduce");
  CAPTURE(path);
  constexpr std::int64_t kCount = 8192;
  const WorldScope world;
  cuda_on_cpu::nccl_world().writes_late = true;
  const CommunicatorOptions options{
      .algorithm = path == "sketched" ? Algorithm::kSketched : Algorithm::kSharded,
      .fused = Fused::kNever,
      .planned = true};
  std::vector<std::vector<float>> vectors(2, std::vector<float>(2 * kCount));
  std::latch captured(2);
  std::latch failed(1);
  std::latch ended(2);
  const auto run_rank = [&](NcclRank& rank) {
    const bool is_late = rank.transport->rank() == 1;
    std::vector<float>& x = vectors[rank.transport->rank()];
    const cuda::Stream stream;
    Communicator communicator(rank.transport, options);
    communicator.use_stream(stream.get());
    const auto call = [&](std::int64_t count) {
      const Rule rule = Rule::parse("mean");
      if (path == "reduce") {
        communicator.reduce(x.data(), count, DType::kFloat32, rule, 0).wait();
      } else {
        communicator.all_reduce(x.data(), count, DType::kFloat32, rule).wait();
      }
    };
    call(kCount);
    call(2 * kCount);
    cuda::synchronize(stream.get());
    std::ranges::fill(x, is_late ? 1.0f : 7.0f);
    {
      const bench::Graph graph(stream.get(), [&] { call(is_late ? 2 * kCount : kCount); });
      captured.arrive_and_wait();
      if (is_late) failed.wait();
      graph.launch(stream.get());
    }
    communicator.abort("the other rank is missing");
    cuda::synchronize(stream.get());
    if (!is_late) failed.count_down();
    ended.arrive_and_wait();
  };
  test::run_nccl(2, run_rank, Way::kControl, kNcclTimeout, options);
  const auto end = vectors[0].begin() + kCount;
  CHECK(std::all_of(vectors[0].begin(), end, [](float value) { return std::isnan(value); }));
  CHECK(std::count(end, vectors[0].end(), 7.0f) == kCount);
}

TEST_CASE(
    "a graph copies NCCL's buffers unless NCCL_GRAPH_REGISTER is 0, and other calls never do") {
  const bool registers = GENERATE(false, true);
  const test::Variable variable("NCCL_GRAPH_REGISTER", registers ? "1" : "0");
  const CommunicatorOptions options{.fused = Fused::kNever, .planned = true};
  const auto run_rank = [&](NcclRank& rank) {
    std::vector<float> x(8);
    const cuda::Stream stream;
    Communicator communicator(rank.transport, options);
    communicator.use_stream(stream.get());
    const auto count_copies = [&] {
      cuda_on_cpu::counts_of_thread() = {};
      communicator.all_reduce(x.data(), 8, DType::kFloat32, Rule::parse("mean")).wait();
      return cuda_on_cpu::counts_of_thread().copies;
    };
    count_copies();
    const int eager = count_copies();
    cuda::synchronize(stream.get());
    int in_graph = 0;
    const bench::Graph graph(stream.get(), [&] {
      // The first calls of a capture also initialize its scratch memory.
      for (int i = 0; i < 3; ++i) in_graph = count_copies();
    });
    const int afterwards = count_copies();
    cuda::synchronize(stream.get());
    expect((in_graph > eager) == registers && afterwards == eager,
           concat(eager, ", ", in_graph, " and ", afterwards, " copies"));
  };
  test::run_nccl(2, run_rank, Way::kControl, kNcclTimeout, options);
}

TEST_CASE("a question that fails is no answer: what is under way is not done") {
  run_two(Way::kControl, [&](NcclRank& rank) {
    std::vector<float> x(test::kTsan ? 300 : 3000, 1.0f);
    Communicator communicator(rank.transport, {.timeout = kStopPatience});
    const auto call = [&] {
      return communicator.all_reduce(x.data(), std::ssize(x), DType::kFloat32,
                                     Rule::parse("median"));
    };
    call().report();
    rank.keep_busy();
    Pending pending = call();
    pending.wait();
    cuda_on_cpu::fail_event_queries(2);  // affects only this thread
    const bool done = pending.done();
    const bool in_use = pending.in_use();
    cuda_on_cpu::fail_event_queries(0);
    expect(pending.report().n == 2, "no report");
    expect(!done && in_use, "a failure is no answer");
    expect(pending.done() && !pending.in_use(), "it is done");
    cuda_on_cpu::fail_event_queries(1);
    expect(pending.done(), "what was done once is done");
    cuda_on_cpu::fail_event_queries(0);
  });
}

}  // namespace
}  // namespace byzccl::nccl_abort_test
