// SPDX-License-Identifier: MIT
// Planned calls on the emulators: what a repeated call asks of the host, CUDA graphs, and ranks
// that call differently or not at all.

#include <cuda_runtime_api.h>

#include <atomic>
#include <barrier>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cmath>
#include <cstring>
#include <fstream>
#include <functional>
#include <latch>
#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "benchmarks/gpu/graph.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "support/checkout.hpp"
#include "support/contracts.hpp"
#include "support/reduced.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/host_counts.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::planned_test {
namespace {

using bench::Graph;
using std::chrono::milliseconds;
using test::Bytes;
using test::ControlCounts;
using test::expect;
using test::message_of;
using test::ThreadCount;
using test::contracts::is_nan;

constexpr DType kFloat = DType::kFloat32;
constexpr milliseconds kShortTimeout{test::kInstrumented ? 15'000 : 3000};

struct Rank {
  Communicator& communicator;
  ControlCounts& control;
  cudaStream_t stream;
  int number;

  /// Enqueues an all-reduce of x in so many buckets, and orders the stream after it.
  Pending reduce(Bytes& x, const std::string& text, int buckets = 1, const Ballot& ballot = {},
                 const std::byte* previous = nullptr) const {
    const Rule rule = Rule::parse(text);
    const std::int64_t d = std::ssize(x) / 4;
    std::optional<Pending> pending;
    if (buckets == 1) {
      pending = communicator.all_reduce(x.data(), d, kFloat, rule, previous, ballot);
    } else {
      Exchange exchange = communicator.begin(rule, ballot);
      for (int i = 0; i < buckets; ++i) {
        const std::int64_t begin = d * i / buckets;
        exchange.add(x.data() + 4 * begin, d * (i + 1) / buckets - begin, kFloat,
                     previous != nullptr ? previous + 4 * begin : nullptr);
      }
      pending = exchange.finish();
    }
    pending->wait();
    return *pending;
  }

  /// Checks that `call` has a plan and does nothing but launch, and returns its report.
  Report only_launch(const std::function<Pending()>& call,
                     cuda_on_cpu::Counts* counted = nullptr) const {
    test::Gate gate(stream);
    control.messages = control.store_accesses = 0;
    cuda_on_cpu::counts_of_thread() = {};
    const ThreadCount threads;
    Pending pending = call();
    const cuda_on_cpu::Counts counts = cuda_on_cpu::counts_of_thread();
    const bool was_held = gate.open();
    cuda_on_cpu::counts_of_thread() = {};
    Report report = pending.report();
    expect(cuda_on_cpu::counts_of_thread().waits == 1, "the report takes more than one read");
    expect(report.planned, "the call has no plan");
    expect(was_held && counts.waits == 0, "it has waited for the device");
    expect(control.messages == 0, "it has sent host messages");
    expect(control.store_accesses == 0, "it has accessed the store");
    expect(counts.allocations == 0, concat("it has allocated ", counts.allocations, " times"));
    expect(threads.started == 0, "it has started a thread");
    if (counted != nullptr) *counted = counts;
    return report;
  }
};

/// The options of a path such as "fused ring" or "sharded, by node".
CommunicatorOptions options_of(const std::string& path) {
  const auto has = [&](const char* word) { return path.find(word) != std::string::npos; };
  return {.algorithm = has("ring")       ? Algorithm::kRing
                       : has("sketched") ? Algorithm::kSketched
                                         : Algorithm::kSharded,
          .fused = has("fused") ? Fused::kRequire : Fused::kNever,
          .fused_table = has("fused sharded") ? "3 sharded 0 kernel" : "",
          .ranks_per_voter = has("by node") ? 2 : 1,
          .sketch_seed = 5,
          .planned = true};
}

void run_group(const CommunicatorOptions& options, const std::function<void(const Rank&)>& body,
               int voters = 3) {
  const int n = voters * options.ranks_per_voter;
  auto ends = local_transports(n);
  test::run(
      n,
      [&](int rank) {
        test::become_rank(rank);
        const cuda::Stream stream;
        ControlCounts counts;
        const auto control = test::scripted(std::move(ends[rank]), counts.script());
        Communicator communicator(nccl_transport(control, kNcclTimeout, options), options);
        communicator.use_stream(stream.get());
        body({communicator, counts, stream.get(), rank});
      },
      std::chrono::seconds(600));
}

void run_ranks(const CommunicatorOptions& options, const std::function<void(const Rank&)>& body,
               int voters = 3) {
  const test::Devices devices(voters * options.ranks_per_voter);
  run_group(options, body, voters);
  REQUIRE(test::communicators_end());
}

/// The vectors of one step. The second half of rank `step % n` is an outlier.
std::vector<Bytes> vectors_of(int step, int n, std::int64_t d) {
  std::vector<Bytes> x = test::random_vectors(n, d, kFloat, step);
  const Bytes outlier = test::constant_vector(64, d / 2, kFloat);
  std::copy_backward(outlier.begin(), outlier.end(), x[step % n].end());
  return x;
}

void expect_text(const std::string& said, const std::string& part) {
  expect(said.find(part) != std::string::npos, concat("expected \"", part, "\", got: ", said));
}

bool are_close(const std::vector<double>& got, const std::vector<double>& wanted) {
  return std::ranges::equal(got, wanted, [](double a, double b) {
    return a == b || std::abs(a - b) <= 1e-4 * std::abs(b) || (std::isnan(a) && std::isnan(b));
  });
}

/// The host rounds differently. Sketches with another seed would differ by a few percent.
void expect_report(const Report& got, const Report& wanted) {
  const std::string step = concat(" of step ", wanted.step);
  expect(got.step == wanted.step && got.d == wanted.d && got.failed == wanted.failed,
         "the report" + step);
  expect(got.participating == wanted.participating && got.flagged == wanted.flagged &&
             got.broken == wanted.broken && got.zeros == wanted.zeros,
         "the ranks" + step);
  expect(are_close(got.distances, wanted.distances) && are_close(got.norms, wanted.norms),
         "the distances" + step);
  expect(are_close(got.weights, wanted.weights) && are_close(got.reach, wanted.reach) &&
             are_close(got.scores, wanted.scores),
         "the decision" + step);
}

/// TSan runs each lane as a thread, and cannot map memory for those of six ranks.
bool skips(const CommunicatorOptions& options, int voters = 3) {
  if (!test::kTsan || voters * options.ranks_per_voter < 6) return false;
  WARN("skipped under TSan: six emulated ranks");
  return true;
}

void miss_replay(const std::string& path, const test::Signal& is_waiting) {
  CommunicatorOptions options = options_of(path);
  options.timeout = kShortTimeout;
  std::atomic<int> warnings = 0;
  options.warn = [&](const std::string& text) {
    warnings += text.starts_with("[late-rank] rank 1 is") ? 1 : 0;
  };
  std::latch failed(2);
  run_group(options, [&](const Rank& rank) {
    Bytes x(400);
    Pending pending = rank.reduce(x, "median");
    pending.report();
    const Graph graph(rank.stream, [&] { pending = rank.reduce(x, "median"); });
    if (rank.number == 1) {
      if (!test::kTsan) is_waiting();  // TSan has room for the lanes of one group.
      failed.wait();
    }
    const auto error = test::thrown_by<TransportError>([&] {
      graph.launch(rank.stream);
      cuda::synchronize(rank.stream);
      pending.report();
    });
    if (rank.number != 1) failed.count_down();
    expect(error && error->suspects() == std::vector{1}, error ? error->what() : "no error");
    expect(is_nan(x), "the output is not NaN");
    expect_text(message_of<TransportError>([&] { rank.communicator.poll(); }), "rank 1 did not");
  });
  expect(warnings >= 2, "the ranks that waited have not warned");
}

}  // namespace

TEST_CASE("a repeated call only launches, as often as the cost model assumes") {
  std::ifstream file(test::checkout() / "tests" / "counted_launches.json");
  for (const nlohmann::json& counted : nlohmann::json::parse(file)) {
    const std::string path = counted["path"];
    if (skips(options_of(path))) continue;
    nlohmann::json found{{"path", path}};
    run_ranks(options_of(path), [&](const Rank& rank) {
      for (const int buckets : {1, 2, 3}) {
        // Every rank owns columns, and the shards differ in size.
        Bytes x = test::random_vector(
            rank.number, std::int64_t{700} * rank.communicator.size() * buckets, kFloat);
        const auto call = [&] {
          return rank.reduce(x, to_text(rule_against(Threat::kFaults, 3)), buckets,
                             {.lowers_f = true, .checks_result = true});
        };
        Pending first = call();  // It keeps the memory of its report.
        expect(!first.report().planned, "the first call has no plan");
        cuda_on_cpu::Counts counts;
        rank.only_launch(call, &counts);
        if (rank.number != 0) continue;
        found["kernels"].push_back(counts.kernels);
        found["copies"].push_back(counts.copies);
        found["events"].push_back(counts.events);
        found["nccl_groups"].push_back(counts.nccl_groups);
      }
    });
    CHECK(found.dump() == counted.dump());
  }
}

TEST_CASE("repeated calls and replays of a graph give the results of their steps") {
  using Case = std::tuple<std::string, std::string, int>;
  const Case drawn = GENERATE(
      Case{"sketched", "clipped_mean(f=1)", 2}, Case{"sketched", "mda(f=1)", 1},
      Case{"sharded", "guarded_mean(f=1)", 2}, Case{"sharded", "mda(f=1)", 2},
      Case{"ring", "median", 1}, Case{"sketched, by node", "clipped_mean(f=1)", 1},
      Case{"sharded, by node", "median", 2}, Case{"fused sharded", "guarded_mean(f=1)", 2},
      Case{"fused one-shot", "mda(f=1)", 2}, Case{"fused ring", "median", 1},
      Case{"sharded", "bucketing(s=2)+mda(f=0)", 1}, Case{"sketched", "bucketing(s=2)+mean", 1},
      Case{"fused sharded", "bucketing(s=2)+median", 1});
  const std::string rule = std::get<1>(drawn);
  const int buckets = std::get<2>(drawn);
  CAPTURE(std::get<0>(drawn), rule, buckets);
  const CommunicatorOptions options = options_of(std::get<0>(drawn));
  if (skips(options)) return;
  if (test::kTsan && buckets > 1) {
    WARN("skipped under TSan, where four steps of two buckets take minutes");
    return;
  }
  // With two buckets of `sharded`, the first needs padding for the all-gather and the second none.
  const std::int64_t d = buckets == 1 ? 2100 : 2 * 3072 - 1;
  const int n = 3 * options.ranks_per_voter;
  std::vector<test::Expected> on_host;
  CommunicatorOptions of_host = options;
  of_host.fused = Fused::kNever;
  for (int step = 0; step < 4; ++step) {
    of_host.first_step = step;
    on_host.push_back(
        test::reduce_together(vectors_of(step, n, d), kFloat, Rule::parse(rule), of_host, buckets));
  }
  run_ranks(options, [&](const Rank& rank) {
    Bytes x(4 * d);
    const auto check = [&](int step, const std::function<Pending()>& call) {
      std::ranges::copy(vectors_of(step, n, d)[rank.number], x.begin());
      Pending pending = call();
      cuda::synchronize(rank.stream);
      expect_report(pending.report(), on_host[step].report);
      expect(test::largest_difference(x, on_host[step].out, kFloat) < 1e-4,
             concat("result ", step));
    };
    const auto launch = [&] { return rank.reduce(x, rule, buckets); };
    check(0, launch);
    std::optional<Pending> captured;
    const Graph graph(rank.stream, [&] { captured = launch(); });
    expect_text(message_of<InvalidArgument>([&] { captured->report(); }), "has been replayed");
    const auto replay = [&] {
      graph.launch(rank.stream);
      captured->wait();  // Outside the capture it only checks for an error.
      return *captured;
    };
    check(1, replay);
    check(2, launch);
    check(3, replay);
    const std::vector<Report> logged = captured->take_replay_reports();
    expect(logged.size() == 2 && captured->take_replay_reports().empty(), "one report per replay");
    expect_report(logged[0], on_host[1].report);
    expect_report(logged[1], on_host[3].report);
  });
}

TEST_CASE("a captured check does not overwrite the sum before it") {
  constexpr std::size_t kColumns = 100;
  const cuda_on_cpu::WorldScope world;
  cuda_on_cpu::nccl_world().before_sum = [](std::size_t count) {
    if (count == kColumns) std::this_thread::sleep_for(milliseconds(100));
  };
  run_ranks(options_of("sketched"), [](const Rank& rank) {
    Bytes x(4 * kColumns);
    // The single call of rank 0 makes its two checks without a return in between.
    const auto call = [&] {
      if (rank.number == 0) return rank.reduce(x, "mean").wait();
      Exchange exchange = rank.communicator.begin(Rule());
      exchange.add(x.data(), kColumns, kFloat);
      exchange.finish().wait();
    };
    call();
    cuda::synchronize(rank.stream);
    const Graph graph(rank.stream, call);
    std::ranges::copy(test::constant_vector(3 * rank.number, kColumns, kFloat), x.begin());
    graph.launch(rank.stream);
    cuda::synchronize(rank.stream);
    expect(x == test::constant_vector(3, kColumns, kFloat), "the mean");
  });
}

TEST_CASE("a sum that stalls between two buckets ends in a timeout") {
  CommunicatorOptions options = options_of("sketched");
  options.timeout = kShortTimeout / 2;
  std::atomic<bool> holds_sums = false;
  const cuda_on_cpu::WorldScope world;
  cuda_on_cpu::nccl_world().before_sum = [&](std::size_t count) {
    while (count == 10 && holds_sums) std::this_thread::sleep_for(milliseconds(2));
  };
  options.warn = [&](const std::string& text) {
    if (text.starts_with("[planned-call-failed] this result is NaN")) holds_sums = false;
  };
  std::barrier warmed_up(3, [&]() noexcept { holds_sums = true; });
  run_ranks(options, [&](const Rank& rank) {
    Bytes x(80);
    rank.reduce(x, "mean", 2).report();
    warmed_up.arrive_and_wait();
    Exchange exchange = rank.communicator.begin(Rule());
    exchange.add(x.data(), 10, kFloat);
    const auto has_failed = [&] {
      return test::thrown_by<TransportError>([&] { rank.communicator.poll(); }).has_value();
    };
    while (!has_failed()) std::this_thread::sleep_for(milliseconds(2));
    exchange.add(x.data() + 40, 10, kFloat);
    Pending pending = exchange.finish();
    expect(test::thrown_by<TransportError>([&] { pending.report(); }).has_value(), "no error");
    while (pending.in_use()) std::this_thread::sleep_for(milliseconds(2));
    expect(is_nan(x), "the output is not NaN");
  });
}

TEST_CASE("the step's budget lives on the device, and advances in replays as on the host") {
  using Case = std::pair<std::string, bool>;
  const Case drawn =
      GENERATE(Case{"sketched", false}, Case{"sketched", true}, Case{"fused sharded", false});
  CAPTURE(drawn.first, drawn.second);
  const CommunicatorOptions options = options_of(drawn.first);
  // Only rank 1 has data for the first bucket. It exceeds the budget in step 2, and so has none
  // in 3.
  const std::vector<double> sizes{1e-3, 1e-3, 1e3, 1e-3, 1e-3};
  run_ranks(options, [&](const Rank& rank) {
    Ballot ballot{.budget = std::make_shared<StepBudget>()};
    if (drawn.second) ballot.vote.weight = 1 + rank.number;
    Bytes x(800);
    std::optional<Pending> pending;
    const auto call = [&] {
      ballot.budget->begin_step();
      pending = rank.reduce(x, "clipped_mean(f=1,centered=1)", 2, ballot);
    };
    std::optional<Graph> graph;
    for (int step = 0; step < std::ssize(sizes); ++step) {
      std::ranges::copy(test::random_vector(rank.number, 200, kFloat, step), x.begin());
      std::ranges::copy(test::constant_vector(rank.number == 1 ? sizes[step] : 0, 100, kFloat),
                        x.begin());
      if (step == 0) call();
      if (step == 1) graph.emplace(rank.stream, call);
      if (graph) graph->launch(rank.stream);
      cuda::synchronize(rank.stream);
      const Report report = pending->report();
      const bool is_altered = step == 2 || step == 3;
      float first = 0;
      std::memcpy(&first, x.data(), sizeof first);
      expect(report.flagged.size() == (is_altered ? 1 : 0) && (first == 0) == is_altered,
             concat("step ", step));
      expect(report.buckets.size() == 2 && report.buckets[0].norms[0] == 0, "the buckets");
    }
    expect(ballot.budget->history().typical_reach.size() == 5, "the history");
  });
}

TEST_CASE("the step's budget widens on the device from loaded peaks, also in replays") {
  const std::string path = GENERATE("sketched", "fused sharded");
  CAPTURE(path);
  run_ranks(options_of(path), [&](const Rank& rank) {
    const Ballot ballot{.budget = std::make_shared<StepBudget>(), .widens = true};
    ballot.budget->load({{}, {}, 0, {.peaks = {150, 0, 150}}});
    Bytes x(800);
    std::optional<Pending> pending;
    const auto call = [&] {
      ballot.budget->begin_step();
      pending = rank.reduce(x, "clipped_mean(f=1,centered=1)", 2, ballot);
    };
    std::optional<Graph> graph;
    // Rank 1 is ordinary in step 1, passes twice, and is then an outlier too often.
    for (int step = 0; step < 5; ++step) {
      const double outlier = step == 1 ? 2 : 100;
      std::ranges::copy(
          test::constant_vector(rank.number == 1 ? outlier : 1 + rank.number, 200, kFloat),
          x.begin());
      if (step == 0) call();
      if (step == 1) graph.emplace(rank.stream, call);
      if (graph) graph->launch(rank.stream);
      cuda::synchronize(rank.stream);
      const Report report = pending->report();
      const bool passes = step == 0 || step == 2;
      expect(report.flagged.empty() == (step < 3) && (report.widening > 1) == passes,
             concat("step ", step));
    }
    const StepBudget::Outliers kept = ballot.budget->history().outliers;
    expect(kept.peaks == std::vector{150, 149, 150} && kept.leads == std::vector{0, 4} &&
               kept.steps == 5,
           "the history");
  });
}

TEST_CASE("the reports of the latest 16 replays are read while the next is stalled") {
  run_ranks(options_of("sharded"), [](const Rank& rank) {
    Bytes x(40);
    Pending pending = rank.reduce(x, "mean");
    pending.report();
    expect(pending.take_replay_reports().empty(), "the call was not captured");
    const Graph graph(rank.stream, [&] { pending = rank.reduce(x, "mean"); });
    for (int i = 0; i < 19; ++i) graph.launch(rank.stream);
    cuda::synchronize(rank.stream);
    test::Gate gate(rank.stream);
    graph.launch(rank.stream);
    const std::vector<Report> early = pending.take_replay_reports();
    const bool was_held = gate.open();
    cuda::synchronize(rank.stream);
    expect(was_held && early.size() == 16 && early[0].step == 4 && early[15].step == 19,
           "the finished replays");
    expect(pending.take_replay_reports().at(0).step == 20, "the stalled replay");
  });
}

TEST_CASE(
    "replays on another stream run in the order of the calls, however often a rank captures") {
  run_ranks(options_of(GENERATE("sharded", "fused sharded")), [](const Rank& rank) {
    Bytes x = test::constant_vector(3 * rank.number, 30, kFloat);
    Bytes y(x.size());
    const auto reduce = [&](Bytes& vector) { return rank.reduce(vector, "mda(f=0)", 3); };
    reduce(y).report();
    y = test::constant_vector(6 * rank.number, 30, kFloat);
    std::optional<Pending> captured;
    std::optional<Graph> graph;
    for (int i = 0; i <= rank.number; ++i)
      graph.emplace(rank.stream, [&] { captured = reduce(y); });
    const cuda::Stream other;
    test::Gate first_call(rank.stream);
    Pending before = reduce(x);
    test::Gate replay(other.get());
    graph->launch(other.get());
    Pending after = reduce(x);
    // Each rank releases the two streams in its own order.
    (rank.number == 0 ? first_call : replay).open();
    std::this_thread::sleep_for(milliseconds(100));
    (rank.number == 0 ? replay : first_call).open();
    cuda::synchronize(other.get());
    expect(after.report().step == 3 && captured->report().step == 2 && before.report().step == 1,
           "the steps");
    expect(x == test::constant_vector(3, 30, kFloat) && y == test::constant_vector(6, 30, kFloat),
           "the results");
  });
}

TEST_CASE("a call that cannot be captured says why, and leaves the communicator usable") {
  CommunicatorOptions options = options_of("sharded");
  options.planned = GENERATE(true, false);
  run_ranks(options, [&](const Rank& rank) {
    Bytes x(40);
    rank.reduce(x, "mean").report();
    const Graph graph(rank.stream, [&] {
      expect_text(message_of<InvalidArgument>([&] { rank.reduce(x, "median"); }),
                  options.planned ? "without a plan" : "only with the option planned");
    });
    expect(rank.reduce(x, "median").report().step == (options.planned ? 1 : 2), "the next call");
  });
}

TEST_CASE("a graph does not capture a new budget, whose history every replay would clear") {
  run_ranks(options_of("sketched"), [](const Rank& rank) {
    Bytes x(40);
    const auto call = [&] {
      return rank.reduce(x, "clipped_mean(f=1)", 1, {.budget = std::make_shared<StepBudget>()});
    };
    call().report();
    const Graph graph(rank.stream,
                      [&] { expect_text(message_of<InvalidArgument>(call), "a new StepBudget"); });
  });
}

TEST_CASE("a long result of sharded is gathered in pieces") {
  CommunicatorOptions options = options_of("sharded");
  options.chunk_bytes = 3072;                      // A piece has two tiles of each shard.
  constexpr std::int64_t kColumns = 7 * 1024 + 5;  // The shards have two, three and three tiles.
  const std::vector<Bytes> x = vectors_of(0, 3, kColumns);
  const Bytes wanted = test::expected_of(x, kColumns, kFloat, Rule::parse("median")).out;
  run_ranks(options, [&](const Rank& rank) {
    Bytes own = x[rank.number];
    rank.reduce(own, "median").report();
    expect(own == wanted, "the result");
  });
}

TEST_CASE("a report is read while a later call is stalled") {
  run_ranks(options_of("sharded"), [](const Rank& rank) {
    Bytes x(40);
    Pending first = rank.reduce(x, "median");
    test::Gate gate(rank.stream);
    Pending second = rank.reduce(x, "median");
    const std::int64_t step = first.report().step;
    const bool was_held = gate.open();
    expect(second.report().step == 1 && step == 0 && was_held, "it has waited for the later call");
  });
}

TEST_CASE("new calls and common mistakes are negotiated between planned ones") {
  run_ranks(options_of(GENERATE("sharded", "sketched")), [](const Rank& rank) {
    const auto mean = [&](const Ballot& ballot, double wanted) {
      Bytes x = test::constant_vector(3 * rank.number, 10, kFloat);
      const Report report = rank.reduce(x, "mean", 1, ballot).report();
      expect(x == test::constant_vector(wanted, 10, kFloat), "the mean");
      return report.planned;
    };
    mean({}, 3);
    expect(!mean({.vote = {.weight = rank.number == 0 ? 0 : 1}}, 4.5), "weights make a new call");
    expect_text(message_of<InvalidArgument>([&] { mean({.vote = {.participates = false}}, 0); }),
                "only if all ranks give weights");
    Bytes other(rank.number == 1 ? 8 : 4);
    expect_text(message_of<MismatchError>([&] { rank.reduce(other, "mean"); }), "2 from rank 1");
    expect(mean({}, 3), "the plan still holds");
  });
}

TEST_CASE("weights change from step to step, and ranks abstain, within one plan") {
  using Case = std::tuple<std::string, std::string, int, Ballot>;
  const Case drawn =
      GENERATE(Case{"sketched", "clipped_mean(f=1)", 2, {}},
               Case{"sketched", "cge(f=1)", 1, {.weight_cap = 3}},
               Case{"sharded", "guarded_mean(f=1)", 2, {}},
               Case{"sharded", "arc(f=1)+nnm(f=1)+mda(f=1)", 1, {}},
               Case{"sharded", "mda(f=1)", 1, {.ignored = {2}}},
               Case{"sketched", "mda(f=1)", 1, {.enforce = false}},
               Case{"ring", "multi_krum(f=0)", 1, {}}, Case{"ring", "arc+mean", 1, {}},
               Case{"sharded", "aksel(f=1)", 1, {}}, Case{"ring", "arc+aksel", 2, {.ignored = {2}}},
               Case{"sharded, by node", "guarded_mean(f=0)", 1, {}},
               Case{"sketched, by node", "mean", 2, {}});
  const std::string rule = std::get<1>(drawn);
  const int buckets = std::get<2>(drawn);
  CAPTURE(std::get<0>(drawn), rule);
  const CommunicatorOptions options = options_of(std::get<0>(drawn));
  constexpr int kRanks = 6;
  const int voters = kRanks / options.ranks_per_voter;
  if (skips(options, voters)) return;
  // A negative weight stands for a rank that has one, but does not participate.
  const std::vector<std::vector<double>> weights{
      {1, 0, 2, 3, 1, 1}, {5, 1, 90, 3, 2, 4}, {0, -7, 3, 1, 0, 2}, {2, 2, 2, 2, 2, 0}};
  const auto ballot_of = [&](int step, int rank) {
    Ballot ballot = std::get<3>(drawn);
    ballot.vote = {weights[step][rank] >= 0, std::abs(weights[step][rank])};
    return ballot;
  };
  std::vector<std::vector<Bytes>> x;
  std::vector<test::Expected> on_host;
  for (CommunicatorOptions of_host = options; of_host.first_step < 4; ++of_host.first_step) {
    const auto step = static_cast<int>(of_host.first_step);
    x.push_back(vectors_of(step, kRanks, 100));
    if (step == 2) x[step][0] = x[step][4] = Bytes(400, std::byte{0xff});
    on_host.push_back(test::reduce_together(x[step], kFloat, Rule::parse(rule), of_host, buckets,
                                            [&](int rank) { return ballot_of(step, rank); }));
  }
  const auto body = [&](const Rank& rank) {
    for (int step = 0; step < 4; ++step) {
      Bytes& own = x[step][rank.number];
      const auto call = [&] {
        return rank.reduce(own, rule, buckets, ballot_of(step, rank.number));
      };
      if (step == 3) {
        std::optional<Pending> captured;
        const Graph graph(rank.stream, [&] { captured = call(); });
        graph.launch(rank.stream);
        cuda::synchronize(rank.stream);
        expect_report(captured->take_replay_reports().at(0), on_host[step].report);
      } else {
        expect_report(step > 0 ? rank.only_launch(call) : call().report(), on_host[step].report);
      }
      expect(test::largest_difference(own, on_host[step].out, kFloat) < 1e-4,
             concat("result ", step));
    }
  };
  run_ranks(options, body, voters);
}

TEST_CASE("if too few ranks participate, a first call throws and a repeated call fails closed") {
  run_ranks(options_of(GENERATE("sharded", "sketched")), [](const Rank& rank) {
    Bytes x;
    const auto reduce = [&](int participating) {
      x = test::constant_vector(2, 10, kFloat);
      return rank
          .reduce(x, "mda(f=1)", 1, {.vote = {.weight = rank.number < participating ? 1 : 0}})
          .report();
    };
    const std::string said = message_of<InvalidArgument>([&] { reduce(2); });
    expect_text(said, "not participating: 2");
    reduce(3);
    for (const int participating : {2, 0}) {
      const Report report = reduce(participating);
      expect(report.failed && std::ssize(report.participating) == participating, "the report");
      expect_text(report.failure, participating == 2 ? said : "not participating: 0, 1, 2");
      float first = 0;
      std::memcpy(&first, x.data(), sizeof first);
      expect(std::isnan(first), "the output is not NaN");
    }
    expect(!reduce(3).failed && x == test::constant_vector(2, 10, kFloat), "the next call");
    for (const int participating : {3, 2, 1}) {
      const Ballot ballot{.vote = {.weight = rank.number < participating ? 1 : 0},
                          .lowers_f = true};
      expect(!rank.reduce(x, "mda(f=1)", 1, ballot).report().failed, "lowers_f");
    }
  });
}

TEST_CASE("the devices compare previous outputs, and replace one that is not finite with zeros") {
  const std::string path = GENERATE("sharded", "sketched", "fused sharded", "sharded, by node");
  CAPTURE(path);
  const CommunicatorOptions options = options_of(path);
  if (skips(options)) return;
  const std::string rule = "centered_clipping(f=1, tau=2)";
  constexpr std::int64_t kColumns = 96;
  // The voters are equal, so that the result does not depend on how the ranks are grouped.
  const Bytes x = test::random_vector(1, kColumns, kFloat);
  run_ranks(options, [&](const Rank& rank) {
    Bytes own = x;
    Bytes previous = test::constant_vector(1, kColumns, kFloat);
    const auto call = [&] { return rank.reduce(own, rule, 2, {}, previous.data()); };
    const auto check = [&](const char* what) {
      Bytes wanted(x.size());
      aggregate(std::vector<const void*>(3, x.data()), kColumns, kFloat, Rule::parse(rule),
                wanted.data(), {.previous = previous.data()});
      expect(test::largest_difference(own, wanted, kFloat) < (path == "sketched" ? 0.05 : 1e-5),
             what);
      own = x;
    };
    call().report();
    check("the first call");
    previous = test::constant_vector(-5, kColumns, kFloat);
    rank.only_launch(call);
    check("another previous output");
    std::optional<Graph> graph(std::in_place, rank.stream, call);
    std::fill_n(previous.begin() + 2 * kColumns - 4, 8, std::byte{0xff});  // one in each bucket
    graph->launch(rank.stream);
    cuda::synchronize(rank.stream);
    check("a previous output with NaN");
    if (test::kSampled)
      graph.reset();  // An abort waits for seconds while a graph holds NCCL's calls.
    if (rank.number == 1) previous.back() ^= std::byte{1};
    const std::string said = message_of<MismatchError>([&] { call().report(); });
    expect_text(said, "a previous output with digest");
    expect_text(said, "from rank 1");
    expect(is_nan(own), "the output is not NaN");
  });
}

TEST_CASE("lowers_f lets ranks stay out of a repeated call of sketched without any weights") {
  const CommunicatorOptions options = options_of(GENERATE("sketched", "sketched, by node"));
  if (skips(options)) return;
  run_ranks(options, [&](const Rank& rank) {
    const int voter = rank.number / options.ranks_per_voter;
    Bytes x;
    for (const int absent : {-1, 0, 2}) {
      x = test::constant_vector(voter == absent ? std::nan("") : 4 * voter, 10, kFloat);
      const Ballot ballot{.vote = {.participates = voter != absent}, .lowers_f = true};
      const auto call = [&] { return rank.reduce(x, "clipped_mean(f=1,centered=1)", 2, ballot); };
      const Report report = absent < 0 ? call().report() : rank.only_launch(call);
      const double mean = absent < 0 ? 4 : 6 - 2 * absent;
      expect(test::largest_difference(x, test::constant_vector(mean, 10, kFloat), kFloat) < 1e-5 &&
                 std::ssize(report.participating) == (absent < 0 ? 3 : 2),
             concat("without voter ", absent));
    }
  });
}

TEST_CASE("the ranks of voters without weights count alike on devices, whatever the cap") {
  const CommunicatorOptions options = options_of("sketched, by node");
  if (skips(options)) return;
  run_ranks(options, [](const Rank& rank) {
    Bytes x = test::constant_vector(rank.number < 2 ? 6 : 0, 10, kFloat);
    const Ballot ballot{.vote = {.participates = rank.number != 3 && rank.number != 5},
                        .weight_cap = 1,
                        .lowers_f = true};
    rank.reduce(x, "mean", 1, ballot).report();
    expect(x == test::constant_vector(3, 10, kFloat), "the mean of four ranks");
  });
}

TEST_CASE("a pause between two buckets, on the host or in the caller's stream, is no stall") {
  CommunicatorOptions options = options_of("sketched");
  options.timeout = kShortTimeout / 2;
  const bool is_in_stream = GENERATE(false, true);
  run_ranks(options, [&](const Rank& rank) {
    Bytes x(80);
    rank.reduce(x, "mean", 2).report();
    Exchange exchange = rank.communicator.begin(Rule());
    exchange.add(x.data(), 10, kFloat);
    std::optional<test::Gate> backward_pass;
    const auto pause = [&] {
      std::this_thread::sleep_for(std::min(options.timeout * 3 / 2, milliseconds(9000)));
    };
    if (is_in_stream) {
      backward_pass.emplace(rank.stream);
    } else {
      pause();
    }
    exchange.add(x.data() + 40, 10, kFloat);
    Pending pending = exchange.finish();
    if (is_in_stream) pause();
    expect(!backward_pass || backward_pass->open(), "the stream was not held");
    expect(pending.report().planned, "the call has no plan");
  });
}

TEST_CASE("a mismatch of repeated calls describes the plan of each rank") {
  const std::string path = GENERATE("sharded", "fused sharded");
  const bool has_plan = GENERATE(true, false);
  CAPTURE(path, has_plan);
  run_ranks(options_of(path), [&](const Rank& rank) {
    Bytes usual(400);
    Bytes other(32'000);  // A fused kernel has several blocks for it.
    rank.reduce(usual, "mda(f=1)").report();
    if (has_plan) rank.reduce(other, "mda(f=1)").report();
    Bytes& x = rank.number == 1 ? other : usual;
    const std::string said =
        message_of<MismatchError>([&] { rank.reduce(x, "mda(f=1)").report(); });
    expect_text(said, "mda(f=1), bucket 0 with 100 float32) from ranks 0, 2");
    expect_text(said, has_plan ? "8000 float32) from rank 1" : "in other peer memory) from rank 1");
    expect(is_nan(x), "the output is not NaN");
    expect(message_of<MismatchError>([&] { rank.reduce(usual, "mda(f=1)"); }) == said,
           "a later call");
  });
}

TEST_CASE("if a rank leaves out a bucket, all buckets of the exchange are NaN") {
  const std::string path = GENERATE("sharded", "fused sharded", "sketched");
  const std::string rule = path == "sketched" ? "mean" : "median";
  run_ranks(options_of(path), [&](const Rank& rank) {
    Bytes x(160);
    rank.reduce(x, rule, 4).report();
    if (rank.number == 2) x.resize(80);
    expect_text(
        message_of<MismatchError>([&] { rank.reduce(x, rule, rank.number == 2 ? 2 : 4).report(); }),
        "bucket 2 with 10 float32) from ranks 0, 1");
    expect(is_nan(x), "a bucket is not NaN");
  });
}

TEST_CASE("a rank that does not replay its graph is named on every rank") {
  const std::vector<std::string> paths{"sharded", "fused sharded", "ring"};
  const test::Devices devices(3);
  test::run_overlapping(paths.size(), [&](std::size_t i, const test::Signal& is_waiting) {
    miss_replay(paths[i], is_waiting);
  });
  REQUIRE(test::communicators_end());
}

TEST_CASE("the timeout releases a caller that is blocked in a launch") {
  CommunicatorOptions options = options_of("sharded");
  options.timeout = kShortTimeout;
  std::latch failed(2);
  test::run_nccl(3, [&](test::NcclRank& end) {
    // It blocks as CUDA does once the queue of a stalled device is full.
    std::atomic<bool> blocks = false;
    const auto block = [&] {
      while (blocks) std::this_thread::sleep_for(milliseconds(2));
    };
    const auto full = test::scripted(
        end.transport, {.before_batch = block, .after_abort = [&] { blocks = false; }});
    Communicator communicator(full, options);
    Bytes x(400);
    const auto reduce = [&] { communicator.all_reduce(x.data(), 100, kFloat, Rule()).report(); };
    reduce();
    if (communicator.rank() == 1) return failed.wait();
    blocks = true;
    const std::string said = message_of<TransportError>(reduce);
    failed.count_down();
    expect(said.starts_with("rank 1 did not answer") && is_nan(x), said);
  });
}

TEST_CASE("a reduce_scatter of sketched applies the weight in the sum, and keeps NaN out of it") {
  const DType dtype =
      test::kTsan ? kFloat
                  : GENERATE(DType::kFloat32, DType::kBFloat16, DType::kFloat16, DType::kFloat64);
  CAPTURE(to_text(dtype));
  constexpr std::int64_t kPart = 101;
  CommunicatorOptions options = options_of("sketched");
  options.expects_reduce_scatter = true;
  run_ranks(options, [&](const Rank& rank) {
    const Ballot ballot{.lowers_f = true, .discards_input = rank.number != 0};
    Bytes x(3 * kPart * size_of(dtype));
    Bytes out(kPart * size_of(dtype));
    const auto call = [&] {
      const Rule rule = Rule::parse("guarded_mean(f=1)");
      rank.communicator.reduce_scatter(x.data(), out.data(), 3 * kPart, dtype, rule, ballot).wait();
    };
    std::optional<Graph> graph;
    const auto reduce = [&](const std::vector<double>& values) {
      const Bytes own = test::constant_vector(values[rank.number], 3 * kPart, dtype);
      std::ranges::copy(own, x.begin());
      graph ? graph->launch(rank.stream) : call();
      cuda::synchronize(rank.stream);
      const bool may_change = dtype == DType::kFloat16 || !std::isfinite(values[rank.number]);
      expect(x == own || (ballot.discards_input && may_change), "the input has changed");
      return out;
    };
    const double nan = std::nan("");
    expect(reduce({nan, 4, 6}) == test::constant_vector(5, kPart, dtype), "a copy with NaN");
    expect(reduce({4, 8, 6e4}) == test::constant_vector(6, kPart, dtype), "an outlier");
    graph.emplace(rank.stream, call);
    expect(reduce({6, HUGE_VAL, 8}) == test::constant_vector(7, kPart, dtype), "an infinity");
    reduce({1, nan, nan});
    with_dtype(dtype, [&]<class T>(Type<T>) {
      T first{};
      std::memcpy(&first, out.data(), sizeof first);
      expect(std::isnan(widen(first)), "too many are broken, but the output is not NaN");
    });
  });
}

TEST_CASE("ranks whose transports expect different calls can still reduce") {
  auto ends = local_transports(3);
  test::run(3, [&](int rank) {
    CommunicatorOptions options = options_of("sketched");
    options.expects_reduce_scatter = rank == 1;
    Communicator communicator(nccl_transport(std::move(ends[rank]), kNcclTimeout, options),
                              options);
    const cuda::Stream stream;
    communicator.use_stream(stream.get());
    ControlCounts counts;
    for (int step = 0; step < 2; ++step) {
      Bytes x = test::constant_vector(3 * rank, 30, kFloat);
      Rank{communicator, counts, stream.get(), rank}.reduce(x, "mean", 3).report();
      expect(x == test::constant_vector(3, 30, kFloat), "the mean");
    }
  });
  REQUIRE(test::communicators_end());
}

TEST_CASE("a fused reduce_scatter gives the bits of the message path, and keeps its input") {
  const std::string path = GENERATE("fused sharded", "fused one-shot", "fused ring");
  CAPTURE(path);
  constexpr std::int64_t kPart = 1101;  // The parts end inside shards, and inside a 16-byte store.
  const std::vector<Bytes> x = vectors_of(0, 3, 3 * kPart);
  run_ranks(options_of(path), [&](const Rank& rank) {
    const std::int64_t first = 4 * kPart * rank.number;
    bool in_place = false;
    for (const char* text : {"median", "mda(f=1)", "nnm(f=1)+median"}) {
      const Rule rule = Rule::parse(text);
      const Bytes whole = test::expected_of(x, 3 * kPart, kFloat, rule).out;
      Bytes own = x[rank.number];
      Bytes apart = own;
      Bytes wanted = own;
      std::copy_n(whole.begin() + first, 4 * kPart, wanted.begin() + first);
      Bytes& out = std::exchange(in_place, !in_place) ? own : apart;
      const Report report =
          rank.communicator.reduce_scatter(own.data(), out.data() + first, 3 * kPart, kFloat, rule)
              .report();
      expect(report.fused && out == wanted && (&out == &own || own == x[rank.number]), text);
    }
  });
}

TEST_CASE("a fused reduce_scatter is cut into pieces that fit the shared memory") {
  if (test::kTsan) {
    WARN("skipped under TSan, which cannot start a thread for each lane of so many blocks");
    return;
  }
  const test::Devices devices(2);
  cuda_on_cpu::machine().largest_block = std::size_t{10} << 20;  // Less than 2 MiB hold vectors.
  constexpr std::int64_t kPart = 290'001;
  const std::vector<Bytes> x = test::random_vectors(2, 2 * kPart, kFloat);
  const Bytes whole = test::expected_of(x, 2 * kPart, kFloat, Rule()).out;
  test::run_nccl(2, [&](test::NcclRank& end) {
    Communicator communicator(end.transport, {.fused = Fused::kRequire});
    const int rank = communicator.rank();
    Bytes out(4 * kPart);
    communicator.reduce_scatter(x[rank].data(), out.data(), 2 * kPart, kFloat, Rule()).report();
    expect(std::equal(out.begin(), out.end(), whole.begin() + 4 * kPart * rank), "the result");
  });
}

}  // namespace byzccl::planned_test
