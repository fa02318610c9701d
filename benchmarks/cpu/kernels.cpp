// SPDX-License-Identifier: MIT
// byzccl_kernels_bench: measures the CPU kernels and every rule against the machine's peak rates
// from the same run. A benchmark's time is that of its fastest iteration.

#include <algorithm>
#include <byzccl/aggregate.hpp>
#include <byzccl/rules/grid.hpp>
#include <optional>
#include <string>

#include "benchmarks/common/floors.hpp"
#include "benchmarks/cpu/rates.hpp"
#include "benchmarks/cpu/suite.hpp"
#include "csrc/device/cpu/combine_columns.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/device/cpu/sketch.hpp"
#include "csrc/device/cpu/weighted_sum.hpp"
#include "csrc/integrity/digest.hpp"

namespace byzccl::bench {
namespace {

/// The vectors of one shape, and the rate at which the current threads read them.
struct Inputs : Vectors {
  explicit Inputs(const Shape& of)
      : Vectors(of), shape(of), bytes_per_second(read_rate(x, of.vector_bytes(), threads())) {}

  Rows rows() const { return {x, shape.d, shape.dtype}; }

  /// Times the work, and compares it with the floor of the passes. The arithmetic rates of a
  /// virtual machine can halve within seconds, so they are measured before and after the work, and
  /// the higher ones count.
  void measure(State& state, const std::vector<Need>& passes,
               const std::function<void()>& work) const {
    const CpuRates before = measure_rates(thread_count, shape.dtype);
    const double seconds = time_best(state, work);
    const CpuRates after = measure_rates(thread_count, shape.dtype);
    const Rates rates{.bytes = bytes_per_second,
                      .subtract_fma = std::max(before.subtract_fma, after.subtract_fma),
                      .fma = std::max(before.fma, after.fma),
                      .min_max = std::max(before.min_max, after.min_max)};
    add_floor(state, seconds, passes, rates);
    state.counters["read_rate"] = rates.bytes;
    state.counters["subtract_fma_rate"] = rates.subtract_fma;
    state.counters["min_max_rate"] = rates.min_max;
  }

  const Shape shape;
  const int thread_count = threads();
  const double bytes_per_second;
};

void distances(State& state, const Case& which, const Inputs& in) {
  const rules::Grid grid = rules::grid(which.d, which.n);
  std::vector<std::int64_t> ends;
  for (int k = 1; k <= which.n; ++k) ends.push_back(grid.first_tile(k));
  std::vector<double> total(rules::pair_count(which.n));
  in.measure(state, {distances_need(which, which.n)},
             [&] { cpu::pairwise_distances(in.rows(), grid.tile, ends, total.data()); });
}

void weighted_sum(State& state, const Case& which, const Inputs& in) {
  const std::vector<double> weights(which.n, 1.0 / which.n);
  const cpu::Mix mix = cpu::make_mix(in.x, weights.data(), 0);
  in.measure(state, {sum_need(which, which.n)},
             [&] { cpu::weighted_sum(mix, which.d, which.dtype, in.out); });
}

void columns(State& state, const Case& which, const Inputs& in) {
  const Window window = which.plan().window;
  in.measure(state, {columns_need(which, which.n, which.n)},
             [&] { cpu::combine_columns(in.rows(), {}, window, in.out); });
}

/// Measures a rule end to end. The counter select_seconds is the selection's time, which the floor
/// excludes, and the counter `failed` is set if the rule failed closed.
void whole_rule(State& state, const Case& which, const Inputs& in) {
  const Rule rule = Rule::parse(which.rule);
  const Caller caller{.own = which.plan().needs_own ? 0 : -1};
  Report report;
  const auto work = [&] { report = explain(in.x, which.d, which.dtype, rule, in.out, caller); };
  work();  // The floor depends on the weights.
  in.measure(state, rule_needs(which, report.weights), work);
  state.counters["select_seconds"] = 0;
  for (const Phase& phase : report.phases) {
    if (phase.name == "select") state.counters["select_seconds"] = phase.seconds;
  }
  if (report.failed) state.counters["failed"] = 1;
}

/// Measures the summary of algorithm="sketched".
void sketch(State& state, const Case& which, const Inputs& in) {
  std::vector<double> summary(rules::kSummaryValues);
  in.measure(state, {memory_need(which, 1)},
             [&] { cpu::summarize({in.x.front(), which.d, which.dtype, 1}, summary.data()); });
}

/// Measures the checksum of integrity="checked".
void digests(State& state, const Case& which, const Inputs& in) {
  const integrity::Digester digester(1);
  in.measure(state, {memory_need(which, 1)}, [&] {
    auto digest = digester(0, in.x.front(), which.vector_bytes());
    benchmark::DoNotOptimize(digest);
  });
}

int run_on_cpu() {
  const int all = threads();
  std::optional<Inputs> inputs;  // Consecutive benchmarks of one shape share them.
  const auto add = [&](const Case& added, int count, decltype(&distances) step) {
    add_case(added, [&, count, step](State& state, const Case& which) {
      set_threads(count);
      if (!inputs || inputs->shape != which || inputs->thread_count != count) {
        inputs.emplace(which);
      }
      step(state, which, *inputs);
    });
  };
  for (const Shape& shape : shapes({DType::kFloat32, DType::kBFloat16}, {4, 8, 16, 32, 64},
                                   {100'000, 1'000'000, 10'000'000})) {
    add({shape, "distances"}, all, distances);
    add({shape, "weighted_sum"}, all, weighted_sum);
    for (const std::string& rule : rule_texts(shape, is_coordinate_wise)) {
      add({shape, "columns", rule}, all, columns);
    }
    for (const std::string& rule : rule_texts(shape, any_rule)) {
      add({shape, "aggregate", rule}, all, whole_rule);
    }
  }
  for (const DType dtype : kEveryDType) {  // 400 MiB are far more than the caches hold.
    const auto d = static_cast<std::int64_t>((std::size_t{400} << 20) / size_of(dtype));
    for (const Shape& shape : shapes({dtype}, {1}, {d})) {
      if (shape.n == 1 && shape.dtype == dtype) add({shape, "sketch"}, 1, sketch);
    }
  }
  for (const Shape& shape : shapes({DType::kFloat32}, {1}, {1 << 12, 1 << 16, 1 << 20, 1 << 24})) {
    if (shape.n == 1) add({shape, "digests"}, 1, digests);
  }
  add_selection_cases();
  return run_cases(machine_facts(), {});
}

}  // namespace
}  // namespace byzccl::bench

int main(int argc, char** argv) {
  return byzccl::bench::bench_main(argc, argv, byzccl::bench::run_on_cpu);
}
