// SPDX-License-Identifier: MIT
// Planned calls through the LibTorch extension, on the emulators: what a repeated step asks of the
// host, and CUDA graphs of whole steps.

#include <ATen/ATen.h>
#include <c10/core/AutogradState.h>

#include <byzccl_reducer.hpp>
#include <latch>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include "benchmarks/gpu/graph.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"
#include "tests/cuda/torch/emulated_device.hpp"
#include "torch_ext/csrc/backend/robust_backend.hpp"
#include "torch_ext/csrc/ddp/step_statistics.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

#undef CHECK  // torch and Catch2 both define it.
#include "support/catch.hpp"

namespace byzccl::torch {
namespace {

using bench::Graph;
using test::expect;

constexpr int kRanks = test::kTorchDevices;
constexpr std::int64_t kWidth = 48;
constexpr const char* kGuarded = "guarded_mean(f=1)";

struct Rank {
  int number;
  at::Device device;
  c10::intrusive_ptr<c10d::Store> store;
  CommunicatorOptions options;

  cudaStream_t stream() const { return current_stream(device); }
  std::shared_ptr<Communicator> connect() const {
    return make_communicator(
        c10::make_intrusive<c10d::PrefixStore>(device.is_cpu() ? "cpu" : "gpu", store), number,
        kRanks, options, device);
  }
  /// Rank 2 is an outlier.
  at::Tensor input(int step) const {
    return ((at::arange(kWidth, at::kFloat) * (1 + number) + step).sin() * (number == 2 ? 100 : 1))
        .to(device);
  }
};

void run_ranks(const CommunicatorOptions& options, const std::function<void(const Rank&)>& body) {
  const test::Devices devices(kRanks);
  const auto store = c10::make_intrusive<c10d::HashStore>();
  test::run(
      kRanks,
      [&](int rank) {
        // The backward pass stays on this thread, for which the emulator counts and checks calls.
        c10::AutogradState::get_tls_state().set_multithreading_enabled(false);
        body({rank, test::use_torch_device(rank), store, options});
      },
      std::chrono::seconds(120));
  REQUIRE(test::communicators_end());
}

CommunicatorOptions planned(const std::string& path = "sharded") {
  const bool fused = path == "fused";
  return {.algorithm = parse_algorithm(fused ? "sharded" : path),
          .fused = fused ? Fused::kRequire : Fused::kNever,
          .sketch_seed = 5,
          .planned = true};
}

void expect_error(const std::string& part, const std::function<void()>& call) {
  const std::string said = test::message_of<std::runtime_error>(call);
  expect(said.find(part) != std::string::npos, concat("expected \"", part, "\", got: ", said));
}

/// Four parameters in two buckets, as under DDP. The gradient of parameter i is (i + 1) x.
struct Replica {
  Replica(const Rank& rank, ReducerHookOptions options)
      : x(rank.input(0)), communicator(rank.connect()) {
    for (const char* name : {"a", "b", "c", "d"}) {
      parameters.push_back(at::zeros_like(x).requires_grad_());
      options.parameters.emplace_back(name, parameters.back());
    }
    reducer = std::make_unique<c10d::Reducer>(
        parameters, std::vector<std::vector<std::size_t>>{{3, 2}, {1, 0}},
        c10::make_intrusive<c10d::ProcessGroup>(rank.number, kRanks), std::vector<bool>{}, 1 << 20,
        false, false, std::unordered_map<std::size_t, std::string>{}, 1 << 20, false, false,
        std::vector<std::int64_t>{});
    hook = std::make_shared<ReducerHook>(*reducer, communicator, std::move(options));
    attach(hook, *reducer);
    hook->watch(true);
  }
  void step() const {
    at::Tensor sum = at::zeros_like(x);
    int factor = 0;
    for (const at::Tensor& parameter : parameters) {
      if (parameter.grad().defined()) parameter.grad().zero_();
      sum = sum + parameter * ++factor;
    }
    reducer->prepare_for_backward({});
    sum.backward(x);
  }
  at::Tensor gradients() const {
    return at::cat({parameters[0].grad().cpu(), parameters[3].grad().cpu()});
  }

  at::Tensor x;
  std::vector<at::Tensor> parameters;
  std::shared_ptr<Communicator> communicator;
  std::unique_ptr<c10d::Reducer> reducer;
  std::shared_ptr<ReducerHook> hook;
};

/// The calls that Python's FSDP2 adapter makes for two modules.
struct Shards {
  explicit Shards(const Rank& rank)
      : x(rank.input(0)), shard(x.new_empty({kWidth / kRanks})), communicator(rank.connect()) {}
  void step() {
    for (const bool is_first : {true, false}) {
      Pending pending =
          communicator->reduce_scatter(shard, x, Rule::parse(kGuarded), {.finds_zeros = true});
      pending.wait();
      tally.add_unread(
          {pending, [](Report report) { return StepReport{0, std::move(report), {}}; }, is_first});
    }
  }

  at::Tensor x;
  at::Tensor shard;
  std::shared_ptr<Communicator> communicator;
  StepStatistics tally{kRanks, StepStatistics::Selections::kSeveralPerStep};
};

c10::intrusive_ptr<RobustBackend> backend_of(const Rank& rank) {
  struct Unused final : c10d::Backend {
    using Backend::Backend;
  };
  const auto options = c10::make_intrusive<BackendOptions>();
  options->rule = Rule::parse(kGuarded);
  options->collectives = {"all_reduce"};
  options->communicator = rank.options;
  const InnerBackends inner{{rank.device.type(), c10::make_intrusive<Unused>(rank.number, kRanks)}};
  return c10::make_intrusive<RobustBackend>(rank.store, rank.number, kRanks, inner, options,
                                            Host{});
}

/// Runs `step` while the device is held, and returns the emulator's counts.
/// @param tensor_bytes  the largest tensor that it may take from torch's allocator
cuda_on_cpu::Counts expect_only_launches(const Rank& rank, const std::function<void()>& step,
                                         std::size_t tensor_bytes = 0) {
  cuda::synchronize(rank.stream());
  test::Counting& control = test::control_of(rank.device);
  test::Gate gate(rank.stream());
  control.caller = std::this_thread::get_id();
  control.messages = control.store_accesses = 0;
  test::largest_tensor() = 0;
  cuda_on_cpu::counts_of_thread() = {};
  const test::ThreadCount threads;
  step();
  const cuda_on_cpu::Counts counts = cuda_on_cpu::counts_of_thread();
  const bool was_held = gate.open();
  cuda::synchronize(rank.stream());
  expect(was_held, "it has waited for the device");
  expect(counts.kernels > 0, "another thread has launched it");
  expect(control.messages == 0, "it has sent host messages");
  expect(control.store_accesses == 0, "it has accessed the store");
  expect(counts.allocations == 0, concat("it has allocated ", counts.allocations, " times"));
  expect(test::largest_tensor() <= tensor_bytes, "it has allocated a tensor");
  expect(threads.started == 0, "it has started a thread");
  return counts;
}

}  // namespace

TEST_CASE("a repeated all_reduce, sum of the backend or step of FSDP2 only launches") {
  const std::string path = GENERATE("sketched", "sharded", "ring", "fused");
  CAPTURE(path);
  const auto check = [](const Rank& rank, const std::function<void()>& step) {
    step();
    expect(expect_only_launches(rank, step).waits == 0, "it has synchronized");
  };
  SECTION("all_reduce") {
    run_ranks(planned(path), [&](const Rank& rank) {
      const auto communicator = rank.connect();
      const at::Tensor x = rank.input(0);
      check(rank, [&] { communicator->all_reduce(x, Rule::parse(kGuarded)).wait(); });
    });
  }
  SECTION("the backend") {
    run_ranks(planned(path), [&](const Rank& rank) {
      const auto backend = backend_of(rank);
      std::vector x{rank.input(0)};
      check(rank, [&] { backend->allreduce(x, {})->wait(); });
    });
  }
  SECTION("FSDP2") {
    run_ranks(planned(path), [&](const Rank& rank) {
      Shards shards(rank);
      shards.step();
      for (int i = 0; i < 3; ++i) expect_only_launches(rank, [&] { shards.step(); });
      expect(shards.tally.unread() == 4, "only the last two steps are unread");
      expect(shards.tally.counts().excluded[2] == 8, "the counts");
      expect(expect_only_launches(rank, [&] { shards.step(); }).waits == 0, "it has synchronized");
    });
  }
}

TEST_CASE("a repeated step of DDP only launches, and reads the report of the step before") {
  using Case = std::pair<std::string, std::string>;
  const Case drawn =
      GENERATE(Case{"sketched", kGuarded}, Case{"sharded", kGuarded}, Case{"ring", kGuarded},
               Case{"fused", kGuarded}, Case{"sharded", "centered_clipping(tau=1)"});
  CAPTURE(drawn.first, drawn.second);
  run_ranks(planned(drawn.first), [&](const Rank& rank) {
    const Replica replica(rank, {.rule = Rule::parse(drawn.second)});
    const auto step = [&] { replica.step(); };
    // The first step has no previous output, so a rule that needs one makes another plan next.
    const int first_calls = drawn.second == kGuarded ? 1 : 2;
    for (int i = 0; i < first_calls; ++i) step();
    // Autograd allocates each parameter's gradient, which is half a bucket.
    for (int i = first_calls; i < 4; ++i) expect_only_launches(rank, step, replica.x.nbytes());
    const auto read = replica.hook->steps(0, false);
    expect(read.size() == 3, "the step before has been read");
    if (rank.number == 2 && drawn.second == kGuarded)
      expect(read.back()->deviating_parameter == "d", "the outlier's parameter");
    expect(replica.hook->report().value_or(Report()).planned, "the step has a plan");
    expect(expect_only_launches(rank, step, replica.x.nbytes()).waits == 0,
           "it has synchronized without a report to read");
  });
}

TEST_CASE("replays of a DDP step equal steps on the CPU, also after a failed rule and a load") {
  using Case = std::pair<std::string, ReducerHookOptions>;
  const Case drawn = GENERATE(Case{"fused", {.rule = Rule::parse(kGuarded), .momentum = 0.5}},
                              Case{"sketched", {.rule = Rule::parse(kGuarded)}},
                              Case{"ring", {.rule = Rule::parse("median"), .compress = at::kHalf}},
                              Case{"sharded", {.rule = Rule::parse("centered_clipping(tau=1)")}});
  CAPTURE(drawn.first);
  run_ranks(planned(drawn.first), [&](const Rank& rank) {
    // As on a GPU, the hook runs on another thread than the one that captures.
    c10::AutogradState::get_tls_state().set_multithreading_enabled(true);
    Rank on_cpu{rank.number, at::kCPU, rank.store, rank.options};
    on_cpu.options.fused = Fused::kNever;
    const Replica wanted(on_cpu, drawn.second);
    const Replica replica(rank, drawn.second);
    int steps = 0;
    const auto check = [&](const std::function<void()>& step, double factor = 1) {
      replica.x.copy_(wanted.x.copy_(on_cpu.input(steps++) * factor));
      wanted.step();
      step();
      expect(replica.gradients().allclose(wanted.gradients(), 1e-4, 1e-4, true),
             concat("step ", steps));
    };
    const auto launch = [&] { replica.step(); };
    check(launch);
    check(launch);
    const NamedTensors outputs = wanted.hook->previous_outputs();
    const NamedTensors momentum = wanted.hook->momentum();
    const Graph graph(rank.stream(), [&] {
      launch();
      expect(replica.hook->counts().steps == 2, "a capture is not a step");
    });
    const auto replay = [&] { graph.launch(rank.stream()); };
    check(replay);
    check(replay, NAN);
    check(launch);
    check(replay);
    const auto seen = replica.hook->steps(0, true);
    expect(std::ssize(seen) == steps, "every step is watched");
    for (const auto& step : seen) expect(step->report.step == step->step, "the order of the steps");
    const StepCounts counts = wanted.hook->counts();
    expect(replica.hook->counts().excluded == counts.excluded, "the counts");
    for (const Replica* each : {&wanted, &replica}) each->hook->load(counts, outputs, momentum);
    check(replay);
    expect(replica.hook->counts().steps == steps, "the counts after a load");
  });
}

TEST_CASE("replays of FSDP2's calls are read in order, without a call from the program") {
  run_ranks(planned(), [](const Rank& rank) {
    Shards shards(rank);
    shards.tally.watch(true);
    shards.step();
    const Graph graph(rank.stream(), [&] {
      shards.tally.follow_replays(shards.communicator);
      shards.step();
    });
    // The device holds fewer reports than all these rounds make.
    for (std::size_t round = 1; round <= 3; ++round) {
      for (int i = 0; i < 6; ++i) graph.launch(rank.stream());
      shards.step();
      // The newest step is held back, because it may still get further reports.
      while (shards.tally.steps(0, false).size() < 14 * round)
        std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    std::int64_t call = 0;
    for (const auto& each : shards.tally.steps(0, true)) {
      expect(each->report.step == call && each->step == call / 2, "the order");
      expect(each->begins_step == (call++ % 2 == 0), "the first call of a step");
    }
    expect(call == 44, "the number of reports");
    expect(shards.tally.counts().excluded[2] == 44, "the counts");
  });
}

TEST_CASE("a graph captures a sum of the backend") {
  run_ranks(planned(), [](const Rank& rank) {
    const auto backend = backend_of(rank);
    std::vector x{rank.input(0)};
    const auto sum = [&] { backend->allreduce(x, {})->wait(); };
    sum();
    const at::Tensor first = x[0].cpu();
    const Graph graph(rank.stream(), sum);
    x[0].copy_(rank.input(0) * 2);
    graph.launch(rank.stream());
    expect(x[0].cpu().equal(first * 2), "the replay's sum");
  });
}

TEST_CASE("without a plan, the backend forwards a collective only after it has launched its sums") {
  run_ranks({.fused = Fused::kNever}, [](const Rank& rank) {
    const auto backend = backend_of(rank);
    std::vector x{rank.input(0)};
    std::vector other{rank.input(1)};
    const auto sum = backend->allreduce(x, {});
    // The inner backend throws as soon as a call reaches it.
    const std::string said = test::message_of<c10::Error>([&] { backend->broadcast(other, {}); });
    expect(!said.empty() && sum->getFuture()->completed(), "the broadcast has overtaken the sum");
    sum->wait();
    cuda::synchronize(rank.stream());
  });
}

TEST_CASE("an option that a graph cannot capture is named, and training continues") {
  const std::string option = GENERATE("planned", "tamper", "measure_every", "momentum");
  CAPTURE(option);
  CommunicatorOptions options = planned();
  options.planned = option != "planned";
  run_ranks(options, [&](const Rank& rank) {
    ReducerHookOptions of_hook{.rule = Rule::parse("median"), .momentum = 0.5};
    if (option == "tamper") of_hook.tamper = [](const at::Tensor&) {};
    const Replica replica(rank, of_hook);
    if (option == "measure_every") replica.hook->measure(1, Rule::parse(kGuarded));
    replica.step();
    if (option == "momentum")
      replica.hook->load(replica.hook->counts(), {}, replica.hook->momentum());
    const Graph graph(rank.stream(), [&] { expect_error(option, [&] { replica.step(); }); });
    replica.step();
    expect(replica.hook->counts().steps == 2 && !replica.hook->error(), "the next step");
  });
}

TEST_CASE("a captured hook refuses changes, and has the error of a failed replay") {
  CommunicatorOptions options = planned();
  options.timeout = std::chrono::seconds(3);
  std::latch failed(2);
  run_ranks(options, [&](const Rank& rank) {
    const Replica replica(rank, {.rule = Rule::parse(kGuarded)});
    ReducerHook& hook = *replica.hook;
    replica.step();
    const Graph graph(rank.stream(), [&] { replica.step(); });
    hook.use_rule(Rule::parse(kGuarded));
    expect_error("the rule", [&] { hook.use_rule(Rule::parse("median")); });
    expect_error("weights", [&] { hook.use_vote({.weight = 2}); });
    expect_error("participating", [&] { hook.use_vote({.participates = false}); });
    expect_error("ignored", [&] { hook.ignore({2}); });
    expect_error("measure_every", [&] { hook.measure(2, Rule()); });
    if (rank.number == 1) return failed.wait();
    graph.launch(rank.stream());
    const std::int64_t steps = hook.counts().steps;
    failed.count_down();
    expect(steps == 1 && hook.error(), "the replay has failed");
    expect_error("rank 1", [&] { std::rethrow_exception(hook.error()); });
    expect(replica.gradients().isnan().all().item<bool>(), "the gradients are not NaN");
  });
}

}  // namespace byzccl::torch
