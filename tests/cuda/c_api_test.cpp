// SPDX-License-Identifier: MIT
// The C API on the emulator, whose device memory is the host's.

#include <byzccl/byzccl.h>

#include <algorithm>
#include <byzccl/dtype.hpp>
#include <chrono>
#include <cmath>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <functional>
#include <latch>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "benchmarks/gpu/graph.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::c_api_test {
namespace {

using test::expect;
using Floats = std::vector<float>;

/// One rank of a program that has its own NCCL communicator.
struct Program {
  int rank = 0;
  ncclComm_t parent = nullptr;
  cudaStream_t stream = nullptr;
  byzcclConfig_t config = BYZCCL_CONFIG_INITIALIZER;
  byzcclComm_t comm = nullptr;

  ncclResult_t try_init(const char* rule) {
    config.rule = rule;
    return byzcclCommInit(&comm, parent, &config, stream);
  }
  void init(const char* rule) { succeeds(try_init(rule)); }

  /// Also waits for the stream.
  void succeeds(ncclResult_t result) const {
    expect(result == ncclSuccess, byzcclGetLastError(comm));
    cuda::synchronize(stream);
  }
  void fails(ncclResult_t result, ncclResult_t wanted, const std::string& text) const {
    const std::string said = byzcclGetLastError(comm);
    expect(result == wanted && said.find(text) != std::string::npos,
           concat("expected \"", text, "\", got result ", static_cast<int>(result), ": ", said));
  }

  ncclResult_t average(Floats& x) const {
    return byzcclAllReduce(x.data(), x.data(), x.size(), ncclFloat32, ncclAvg, comm, stream);
  }
  const byzcclReport_t& report() const {
    const byzcclReport_t* report = nullptr;
    succeeds(byzcclCommGetReport(comm, &report));
    return *report;
  }
  ncclResult_t async_error() const {
    ncclResult_t error = ncclInProgress;
    expect(byzcclCommGetAsyncError(comm, &error) == ncclSuccess, "byzcclCommGetAsyncError");
    return error;
  }

  /// Waits until the last operation on a non-blocking parent is enqueued.
  void settle_parent() const {
    ncclResult_t state = ncclInProgress;
    while (state == ncclInProgress) {
      ncclCommGetAsyncError(parent, &state);
      std::this_thread::yield();
    }
    expect(state == ncclSuccess, "the parent has an error");
  }
};

/// Runs `body` on n ranks. Whatever happens in it, the parent must still work afterwards.
void run_group(int n, const std::function<void(Program&)>& body, bool blocking = true) {
  ncclUniqueId id;
  ncclGetUniqueId(&id);
  test::run(n, [&](int rank) {
    test::become_rank(rank);
    const cuda::Stream stream;
    Program program{.rank = rank, .stream = stream.get()};
    ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
    config.blocking = blocking ? 1 : 0;
    ncclCommInitRankConfig(&program.parent, n, id, rank, &config);
    program.settle_parent();
    try {
      body(program);
    } catch (const std::exception& error) {  // The other ranks may now hang, so print it at once.
      std::fprintf(stderr, "rank %d: %s\n", rank, error.what());
      throw;
    }
    expect(byzcclCommDestroy(program.comm) == ncclSuccess, byzcclGetLastError(nullptr));
    float one = 1;
    ncclAllReduce(&one, &one, 1, ncclFloat32, ncclSum, program.parent, program.stream);
    program.settle_parent();
    cuda::synchronize(program.stream);
    expect(one == static_cast<float>(n), "the parent's sum is wrong");
    ncclCommDestroy(program.parent);
  });
}

void run_program(int n, const std::function<void(Program&)>& body, bool blocking = true) {
  const test::Devices devices(n);
  run_group(n, body, blocking);
}

/// factor * (first, first + 1, ...)
template <class T>
std::vector<T> ramp(int count, int first, int factor = 1) {
  std::vector<T> x;
  x.reserve(count);
  for (int i = 0; i < count; ++i) {
    x.push_back(narrow<T>(static_cast<Compute<T>>(factor * (first + i))));
  }
  return x;
}

template <class T>
bool same(const T* x, const std::vector<T>& wanted) {
  return std::equal(wanted.begin(), wanted.end(), x, [](T a, T b) { return widen(a) == widen(b); });
}

/// Two ranks send a ramp and the third sends an outlier, so a robust aggregate is the ramp.
template <class T>
void check_reductions(const Program& c, ncclDataType_t type, ncclRedOp_t op, bool in_place) {
  constexpr int kBlock = 5;
  constexpr int kCount = 3 * kBlock;
  const int factor = op == ncclSum ? 3 : 1;
  const std::vector<T> own = ramp<T>(kCount, 1, c.rank == 2 ? -64 : 1);
  std::vector<T> send = own;
  std::vector<T> other(kCount);
  T* recv = in_place ? send.data() : other.data();
  c.succeeds(byzcclAllReduce(send.data(), recv, kCount, type, op, c.comm, c.stream));
  expect(same(recv, ramp<T>(kCount, 1, factor)), "all-reduce");
  expect(in_place || same(send.data(), own), "all-reduce has changed sendbuff");

  send = own;
  other.assign(kCount, T{});
  const bool is_root = c.rank == 1;
  c.succeeds(byzcclReduce(send.data(), is_root || in_place ? recv : nullptr, kCount, type, op, 1,
                          c.comm, c.stream));
  expect(!is_root || same(recv, ramp<T>(kCount, 1, factor)), "reduce");
  expect((is_root && in_place) || same(send.data(), own), "reduce has changed sendbuff");

  send = own;
  const int first = c.rank * kBlock;
  recv += first;
  c.succeeds(byzcclReduceScatter(send.data(), recv, kBlock, type, op, c.comm, c.stream));
  expect(same(recv, ramp<T>(kBlock, 1 + first, factor)), "reduce-scatter");
  if (in_place) std::copy_n(own.begin() + first, kBlock, recv);
  expect(same(send.data(), own), "reduce-scatter has changed sendbuff");
}

constexpr int kShortTimeoutMs = test::kInstrumented ? 15'000 : 3000;

enum class Call { kFirst, kRepeated, kNewSize, kReplayed, kUnplanned };

/// One of three ranks misses a call. Unless it has gone, it makes the call after the others have
/// freed their communicators. The errors of all ranks must begin with `text`.
void miss_call(Call call, int missing, bool is_gone, const std::string& text) {
  std::latch others_ended(2);
  run_group(3, [&](Program& c) {
    c.config.timeoutMs = kShortTimeoutMs;
    c.config.planned = call == Call::kUnplanned ? 0 : 1;
    c.init("mean");
    Floats x(4, 1);
    if (call != Call::kFirst) c.succeeds(c.average(x));
    if (call == Call::kNewSize) x.resize(3);
    std::optional<bench::Graph> graph;
    if (call == Call::kReplayed) graph.emplace(c.stream, [&] { c.average(x); });
    if (c.rank == missing && is_gone) return;
    if (c.rank == missing) others_ended.wait();
    // This rank must not wait for its own timeout, because the verdict is made before that.
    if (c.rank == 1 && call == Call::kUnplanned)
      std::this_thread::sleep_for(std::chrono::milliseconds(kShortTimeoutMs / 2));
    if (graph) {
      graph->launch(c.stream);
    } else {
      c.average(x);
    }
    cuda::synchronize(c.stream);
    graph.reset();
    const bool is_nan = std::ranges::all_of(x, [](float value) { return std::isnan(value); });
    const bool has_failed = c.average(x) == ncclRemoteError && c.async_error() == ncclRemoteError;
    cuda::synchronize(c.stream);
    const std::string said = byzcclGetLastError(c.comm);
    const ncclResult_t aborted = byzcclCommAbort(std::exchange(c.comm, nullptr));
    if (c.rank != missing) others_ended.count_down();
    expect(has_failed && said.starts_with(text),
           concat("call ", static_cast<int>(call), ": expected \"", text, "\", got ", said));
    expect(is_nan && aborted == ncclSuccess, "the output or byzcclCommAbort");
  });
}

}  // namespace

TEST_CASE("Sums and averages work in place and out of place") {
  const char* const algorithm = GENERATE(as<const char*>(), "sharded", "ring", "sketched");
  run_program(3, [&](Program& c) {
    c.config.algorithm = algorithm;
    c.init("guarded_mean(f=1)");
    check_reductions<float>(c, ncclFloat32, ncclSum, false);
    check_reductions<float>(c, ncclFloat32, ncclAvg, true);
  });
}

TEST_CASE("All floating-point types work, from a non-blocking parent and with any current device") {
  run_program(
      3,
      [](Program& c) {
        cuda_on_cpu::join_rank(-1);  // This thread gets a second context on purpose.
        cudaSetDevice(0);
        c.init("median");
        check_reductions<Float16>(c, ncclFloat16, ncclSum, true);
        check_reductions<BFloat16>(c, ncclBfloat16, ncclAvg, false);
        check_reductions<double>(c, ncclFloat64, ncclSum, true);
        expect(c.report().weights == nullptr && c.report().scores == nullptr, "median's report");
        c.succeeds(byzcclAllReduce(nullptr, nullptr, 0, ncclFloat32, ncclSum, c.comm, c.stream));
        expect(cuda::current_device() == 0, "the current device has changed");
        cudaSetDevice(c.rank);
      },
      false);
}

TEST_CASE(
    "Every call but byzcclCommInit works inside an NCCL group, beside the program's own calls") {
  const auto [against, rule, algorithm, planned, fused] =
      GENERATE(table<const char*, const char*, const char*, int, const char*>({
          {"faults", nullptr, nullptr, 1, "1"},
          {"attackers", nullptr, nullptr, 1, "1"},
          {nullptr, "median", "sharded", 1, "1"},
          {nullptr, "median", "sharded", 1, "0"},
          {nullptr, "median", "sharded", 0, "0"},
          {nullptr, "median", "ring", 1, "0"},
      }));
  CAPTURE(against == nullptr ? algorithm : against, planned, fused);
  const test::Wish wish(fused);
  run_program(3, [&](Program& c) {
    c.config.against = against;
    c.config.algorithm = algorithm;
    c.config.planned = planned;
    c.init(rule);
    for (int step = 0; step < 2; ++step) {  // The second step has plans.
      float one = 1;
      ncclGroupStart();
      ncclAllReduce(&one, &one, 1, ncclFloat32, ncclSum, c.parent, c.stream);
      check_reductions<float>(c, ncclFloat32, ncclSum, step == 0);
      expect(c.report().step == 3 * step + 2 && c.async_error() == ncclSuccess, "the report");
      if (step == 1) {
        c.succeeds(
            (planned == 1 ? byzcclCommDestroy : byzcclCommAbort)(std::exchange(c.comm, nullptr)));
      }
      expect(one == 1, "the group has ended early");
      c.succeeds(ncclGroupEnd());
      expect(one == 3, "the group's own sum is wrong");
    }
  });
  CHECK(test::communicators_end());
}

TEST_CASE("byzcclCommInit names an open NCCL group, and fails on the other ranks too") {
  const int grouped = GENERATE(1, 2);
  run_program(2, [&](Program& c) {
    if (c.rank >= grouped) {
      c.fails(c.try_init("mean"), ncclInvalidUsage, "failed on rank 0");
    } else {
      ncclGroupStart();
      c.fails(c.try_init("mean"), ncclInvalidUsage, "between ncclGroupStart and ncclGroupEnd");
      c.succeeds(ncclGroupEnd());
    }
    c.init("mean");
  });
}

TEST_CASE("A graph captures a call that cannot be fused, also inside an NCCL group") {
  const char* const algorithm = GENERATE(as<const char*>(), "sharded", "ring");
  run_program(3, [&](Program& c) {
    c.config.algorithm = algorithm;
    c.init("clip(tau=1000)+median");
    Floats x(4000, 1);
    c.succeeds(c.average(x));  // Only this call may connect.
    expect(c.report().fused == 0, "it was fused");
    const bench::Graph graph(c.stream, [&] {
      ncclGroupStart();
      expect(c.average(x) == ncclSuccess, byzcclGetLastError(c.comm));
      expect(ncclGroupEnd() == ncclSuccess, "ncclGroupEnd");
    });
    std::ranges::fill(x, static_cast<float>(c.rank + 2));
    graph.launch(c.stream);
    cuda::synchronize(c.stream);
    expect(x == Floats(4000, 3), "the replay");
  });
}

TEST_CASE("The report describes the last reduction") {
  const bool fused = GENERATE(false, true);
  const test::Wish wish(fused ? "1" : "0");
  run_program(3, [&](Program& c) {
    c.init("guarded_mean(f=1)");
    const byzcclReport_t* none = nullptr;
    c.fails(byzcclCommGetReport(c.comm, &none), ncclInvalidArgument, "no reduction yet");
    Floats x(40, c.rank == 1 ? 1e6f : 1);
    c.succeeds(c.average(x));
    const byzcclReport_t& first = c.report();
    expect(x == Floats(40, 1) && (first.fused == 1) == fused, "the result or the path");
    expect(first.step == 0 && first.nVoters == 3 && first.failure == nullptr, "the first report");
    expect(first.nFlagged == 1 && first.flagged[0] == 1, "the outlier");
    expect(first.weights[0] == 0.5 && first.weights[1] == 0, "the weights");
    expect(first.scores[1] > first.scores[0], "the scores");

    x.assign(40, c.rank == 0 ? 1 : NAN);
    c.succeeds(c.average(x));
    expect(c.report().step == 1 && c.report().failure != nullptr, "the second report");
    expect(std::isnan(x[0]) && c.async_error() == ncclSuccess, "NaN is not an error");
  });
}

TEST_CASE("A peer's abort during a call leaves NaN and an error that names the peer") {
  const test::Wish wish("0");
  std::latch enqueued(3);
  std::latch aborted(1);
  run_program(3, [&](Program& c) {
    c.config.against = "faults";
    c.init(nullptr);
    Floats x(40, 1);
    c.succeeds(c.average(x));
    std::optional<test::Gate> gate;
    if (c.rank != 2) gate.emplace(c.stream);
    c.average(x);
    enqueued.arrive_and_wait();
    if (c.rank == 2) {
      byzcclCommAbort(std::exchange(c.comm, nullptr));
      return aborted.count_down();
    }
    aborted.wait();
    gate->open();
    cuda::synchronize(c.stream);
    const bool is_nan = std::ranges::all_of(x, [](float value) { return std::isnan(value); });
    c.fails(c.average(x), ncclRemoteError, "rank 2 gave up");
    cuda::synchronize(c.stream);
    expect(is_nan, "the output is not NaN");
  });
}

TEST_CASE("A threat chooses the setting, and a configuration of version 1 has none") {
  const std::string against = GENERATE("faults", "attackers", "not read");
  run_program(3, [&](Program& c) {
    const bool is_old = against == "not read";
    c.config.against = against.c_str();
    if (is_old) {
      c.config.version = 1;
      c.config.size = offsetof(byzcclConfig_t, against);
    }
    c.init(is_old ? "median" : nullptr);
    Floats x(40, c.rank == 1 ? 1e6f : 1);
    c.succeeds(c.average(x));
    expect(x == Floats(40, 1), "the outlier has reached the result");
  });
}

TEST_CASE("Against faults, two ranks get the finite one of their vectors") {
  run_program(2, [](Program& c) {
    c.config.against = "faults";
    c.init(nullptr);
    Floats x(40, c.rank == 1 ? NAN : 3);
    c.succeeds(c.average(x));
    expect(x == Floats(40, 3), "NaN has reached the result");
    expect(c.report().wrongSum == 0 && c.report().discarded == 0, "a right sum is called wrong");
  });
}

TEST_CASE("Against faults, a sum that is damaged on its way is discarded and reported") {
  constexpr std::size_t kCount = 333;
  std::vector<Floats> vectors(3, Floats(kCount, 1));
  std::once_flag once;
  const cuda_on_cpu::WorldScope world;
  cuda_on_cpu::nccl_world().before_sum = [&](std::size_t count) {
    if (count == kCount) std::call_once(once, [&] { vectors[1][7] = 1e9f; });
  };
  run_program(3, [&](Program& c) {
    c.config.against = "faults";
    c.init(nullptr);
    Floats& x = vectors[c.rank];
    c.succeeds(c.average(x));
    expect(c.report().wrongSum == 1 && c.report().discarded == 1, "the report misses the damage");
    expect(x == Floats(kCount, 0), "the result was kept");
  });
}

TEST_CASE("Without a threat, a sum that is damaged on its way is NaN and an error on all ranks") {
  constexpr std::size_t kCount = 333;
  std::vector<Floats> vectors(3, Floats(kCount, 1));
  std::once_flag once;
  const cuda_on_cpu::WorldScope world;
  cuda_on_cpu::nccl_world().before_sum = [&](std::size_t count) {
    if (count == kCount) std::call_once(once, [&] { vectors[1][7] = 1e9F; });
  };
  run_program(3, [&](Program& c) {
    c.config.algorithm = "sketched";
    c.init("mean");
    Floats& x = vectors[c.rank];
    c.average(x);
    cuda::synchronize(c.stream);
    expect(std::isnan(x[0]), "the output is not NaN");
    c.fails(c.average(x), ncclRemoteError, "the result of a reduction was wrong");
    cuda::synchronize(c.stream);
  });
}

TEST_CASE("Against faults, the headers connect each pair of ranks on one channel") {
  const int before = cuda_on_cpu::nccl_connected_channels();
  run_program(3, [](Program& c) {
    c.config.against = "faults";
    c.init(nullptr);
    Floats x(40, 1);
    c.succeeds(c.average(x));
  });
  // benchmarks/scaling/memory.py prices these.
  CHECK(cuda_on_cpu::nccl_connected_channels() - before == 3 * 2);
}

TEST_CASE("With ranksPerVoter a sum still counts all ranks") {
  run_program(6, [](Program& c) {
    c.config.ranksPerVoter = 2;
    c.init("guarded_mean(f=1)");
    Floats x(9, c.rank == 5 ? 1e6f : static_cast<float>(1 + 2 * (c.rank % 2)));
    c.fails(byzcclReduce(x.data(), x.data(), 9, ncclFloat32, ncclSum, 0, c.comm, c.stream),
            ncclInvalidArgument, "supports only all_reduce");
    c.succeeds(byzcclAllReduce(x.data(), x.data(), 9, ncclFloat32, ncclSum, c.comm, c.stream));
    expect(x == Floats(9, 12), "six times the average of 1 and 3");
    expect(c.report().nVoters == 3 && c.report().flagged[0] == 2, "the report counts voters");
  });
}

TEST_CASE("A bad configuration on one rank fails on all, and leaves the parent usable") {
  run_program(2, [](Program& c) {
    const auto refused = [&](const std::function<void(byzcclConfig_t&)>& spoil, const char* text) {
      byzcclConfig_t config = BYZCCL_CONFIG_INITIALIZER;
      config.rule = "median";
      if (c.rank == 1) spoil(config);
      const ncclResult_t result = byzcclCommInit(&c.comm, c.parent, &config, c.stream);
      expect(c.comm == nullptr, "there is a communicator");
      if (c.rank == 1) return c.fails(result, ncclInvalidArgument, text);
      c.fails(result, ncclInvalidUsage, "failed on rank 1");
    };
    refused([](byzcclConfig_t& config) { config = {}; }, "BYZCCL_CONFIG_INITIALIZER");
    refused([](byzcclConfig_t& config) { config.version = 3; }, "version 3");
    refused([](byzcclConfig_t& config) { config.rule = nullptr; }, "no rule");
    refused([](byzcclConfig_t& config) { config.rule = "krum(f=1)"; }, "n >= 2 f + 3");
    refused([](byzcclConfig_t& config) { config.rule = "centered_clipping(tau=1)"; }, "previous");
    refused([](byzcclConfig_t& config) { config.algorithm = "sketched"; }, "cannot run median");
    refused([](byzcclConfig_t& config) { config.timeoutMs = -1; }, "timeoutMs");
    refused([](byzcclConfig_t& config) { config.against = "attackers"; }, "at least 3 ranks");
    refused([](byzcclConfig_t& config) { config.ranksPerVoter = 0; }, "ranks_per_voter");
    c.fails(c.try_init(c.rank == 0 ? "mean" : "median"), ncclInvalidUsage,
            concat("rank ", 1 - c.rank, " has another configuration"));
    c.fails(byzcclCommInit(&c.comm, nullptr, &c.config, c.stream), ncclInvalidArgument, "parent");
    c.init("mean");
  });
}

TEST_CASE("A call with an invalid argument or a first call in a capture has no effect") {
  const int planned = GENERATE(0, 1);
  run_program(2, [&](Program& c) {
    c.config.planned = planned;
    c.init("mean");
    Floats values(8, static_cast<float>(2 * c.rank));
    float* const x = values.data();
    if (c.rank == 0) {
      const auto invalid = [&](ncclResult_t result, const char* text) {
        c.fails(result, ncclInvalidArgument, text);
      };
      invalid(byzcclAllReduce(x, x, 4, ncclInt8, ncclSum, c.comm, c.stream), "datatype");
      invalid(byzcclAllReduce(x, x, 4, ncclFloat32, ncclMax, c.comm, c.stream), "op must be");
      invalid(byzcclAllReduce(x, x, SIZE_MAX, ncclFloat32, ncclSum, c.comm, c.stream), "count");
      invalid(byzcclAllReduce(nullptr, x, 4, ncclFloat32, ncclSum, c.comm, c.stream), "sendbuff");
      invalid(byzcclAllReduce(x, nullptr, 4, ncclFloat32, ncclSum, c.comm, c.stream), "recvbuff");
      invalid(byzcclAllReduce(x, x + 3, 4, ncclFloat32, ncclSum, c.comm, c.stream), "overlaps");
      invalid(byzcclAllReduce(x, x + 5, 1, ncclFloat64, ncclSum, c.comm, c.stream), "aligned");
      invalid(byzcclReduceScatter(x, x + 4, 4, ncclFloat32, ncclSum, c.comm, c.stream), "overlaps");
      invalid(byzcclReduce(x, x, 4, ncclFloat32, ncclSum, 2, c.comm, c.stream), "root");
      expect(
          byzcclAllReduce(x, x, 4, ncclFloat32, ncclSum, nullptr, c.stream) == ncclInvalidArgument,
          "no communicator");
      cudaStreamBeginCapture(c.stream, cudaStreamCaptureModeThreadLocal);
      const ncclResult_t captured = c.average(values);
      cudaGraph_t graph = nullptr;
      cuda::check(cudaStreamEndCapture(c.stream, &graph), "cudaStreamEndCapture");
      cudaGraphDestroy(graph);
      c.fails(captured, ncclInvalidUsage, "cannot capture");
    }
    c.succeeds(c.average(values));
    expect(values == Floats(8, 1) && c.report().step == 0, "the first valid call");
  });
}

TEST_CASE("Different calls end the communicator on all ranks") {
  run_program(2, [](Program& c) {
    c.init("mean");
    Floats x(4 + c.rank);
    c.fails(c.average(x), ncclInvalidUsage, "disagree");
    x.resize(4);
    c.fails(c.average(x), ncclInvalidUsage, "disagree");
    c.fails(c.async_error(), ncclInvalidUsage, "disagree");
    cuda::synchronize(c.stream);
    expect(std::isnan(x[3]), "the output is not NaN");
  });
}

TEST_CASE("A repeated sum allocates nothing and is captured, and a rank that differs is named") {
  const test::Wish wish(GENERATE(as<const char*>(), "0", "1"));
  run_program(3, [](Program& c) {
    c.init("median");
    Floats x(8, 1);
    Floats sum(8);
    const auto reduce = [&](std::size_t count) {
      return byzcclAllReduce(x.data(), sum.data(), count, ncclFloat32, ncclSum, c.comm, c.stream);
    };
    for (int step = 0; step < 3; ++step) {  // The last report is kept, so two take turns.
      cuda_on_cpu::counts_of_thread() = {};
      c.succeeds(reduce(8));
    }
    expect(cuda_on_cpu::counts_of_thread().allocations == 0, "it has allocated");
    {
      const bench::Graph graph(c.stream, [&] { expect(reduce(8) == ncclSuccess, "the capture"); });
      for (const int step : {3, 4}) {
        std::ranges::fill(x, static_cast<float>(step + c.rank - 1));
        graph.launch(c.stream);
        cuda::synchronize(c.stream);
        expect(sum == Floats(8, static_cast<float>(3 * step)) && c.report().step == step,
               "a replay");
      }
    }
    reduce(c.rank == 2 ? 4 : 8);
    cuda::synchronize(c.stream);
    c.fails(c.async_error(), ncclInvalidUsage, "from rank 2");
    expect(std::isnan(sum[0]), "the output is not NaN");
  });
}

TEST_CASE("A rank that does not call is named on every rank, and the parent stays usable") {
  std::optional<test::Wish> messages;  // By default these ranks fuse.
  if (GENERATE(false, true)) messages.emplace("0");
  CAPTURE(messages.has_value());
  const test::Devices devices(3);
  struct Case {
    Call call;
    int missing;
    bool is_gone = false;
  };
  const std::vector<Case> cases{{Call::kFirst, 0},    {Call::kFirst, 2, true},
                                {Call::kRepeated, 2}, {Call::kRepeated, 0, true},
                                {Call::kNewSize, 0},  {Call::kReplayed, 2},
                                {Call::kUnplanned, 2}};
  // The groups run side by side, because each of them waits for a timeout. Under TSan the lanes of
  // a kernel are threads, and there is room for one group only.
  test::run(test::kTsan ? 1 : static_cast<int>(cases.size()), [&](int group) {
    const auto [call, missing, is_gone] = cases[group];
    // A fused kernel gives up before the timeout, which its error then does not quote.
    const bool hosts_wait = messages || call == Call::kFirst || call == Call::kUnplanned;
    const std::string time = hosts_wait ? concat("within ", kShortTimeoutMs / 1000, " s (") : "";
    miss_call(call, missing, is_gone,
              is_gone && missing == 0 ? "rank 0, which hosts the store, is out of reach"
                                      : concat("rank ", missing, " did not answer ", time));
  });
}

TEST_CASE("Without a store, calls work and a timeout says why no rank is named") {
  const test::Variable interface("NCCL_SOCKET_IFNAME", "absent");
  const test::Devices devices(3);
  miss_call(test::kTsan ? Call::kFirst : Call::kRepeated, 1, true,
            "no rank can be named, because the store could not be set up: on rank 0, no network "
            "interface matches NCCL_SOCKET_IFNAME=absent");
}

TEST_CASE("byzcclCommInit gives up on a missing rank, and does not abort the parent") {
  std::latch failed(1);
  run_program(2, [&](Program& c) {
    c.config.timeoutMs = c.rank == 0 ? 100 : 1000;
    Floats x(1);
    // This connects the parent.
    c.succeeds(ncclAllReduce(x.data(), x.data(), 1, ncclFloat32, ncclSum, c.parent, c.stream));
    if (c.rank == 1) failed.wait();
    const ncclResult_t result = c.try_init("mean");
    if (c.rank == 0) failed.count_down();
    c.fails(result, ncclRemoteError, "in time");
  });
}

}  // namespace byzccl::c_api_test
