// SPDX-License-Identifier: MIT
#include "benchmarks/common/harness.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <charconv>
#include <cmath>
#include <cstdio>
#include <exception>
#include <utility>

namespace byzccl::bench {
namespace {

bool any_failed = false;

template <class T>
void add_once(std::vector<T>& values, T value) {
  if (!std::ranges::contains(values, value)) values.push_back(value);
}

/// Adds the numbers that follow `key` in the filter, either alone or as "(A|B)".
void add_from_filter(std::vector<std::int64_t>& values, const std::string& key, std::int64_t most) {
  const std::string filter = benchmark::GetBenchmarkFilter();
  for (auto at = filter.find(key); at != std::string::npos; at = filter.find(key, at + 1)) {
    const char* next = filter.c_str() + at + key.size();
    if (*next == '(') ++next;
    do {
      std::int64_t value = 0;
      const char* const end = std::from_chars(next, filter.c_str() + filter.size(), value).ptr;
      if (end == next) break;
      BYZCCL_CHECK(value >= 1 && value <= most, "the filter has ", key, std::string(next, end),
                   ", but the value must be between 1 and ", most);
      add_once(values, value);
      next = end;
    } while (*next++ == '|');
  }
}

}  // namespace

int bench_main(int argc, char** argv, int (*body)()) {
  benchmark::Initialize(&argc, argv);
  if (benchmark::ReportUnrecognizedArguments(argc, argv)) return 2;
  try {
    return body();
  } catch (const std::exception& error) {
    std::fprintf(stderr, "%s\n", error.what());
    return 1;
  }
}

std::vector<Shape> shapes(std::vector<DType> dtypes, std::vector<std::int64_t> ns,
                          std::vector<std::int64_t> ds) {
  const std::string filter = benchmark::GetBenchmarkFilter();
  for (const DType dtype : kEveryDType) {
    if (filter.contains(to_text(dtype))) add_once(dtypes, dtype);
  }
  add_from_filter(ns, "n:", 256);
  add_from_filter(ds, "d:", std::int64_t{1} << 34);
  std::vector<Shape> all;
  for (const DType dtype : dtypes) {
    for (const std::int64_t d : ds) {
      for (const std::int64_t n : ns) all.push_back({static_cast<int>(n), d, dtype});
    }
  }
  return all;
}

void add_case(const Case& which, std::function<void(State&, const Case&)> measure) {
  const std::string rule = which.rule.empty() ? "" : which.rule_name() + "/";
  const std::string name = concat(which.step, "/", rule, which.to_name());
  const auto run = [which, measure = std::move(measure)](State& state) {
    state.SetLabel(which.rule);
    try {
      measure(state, which);
    } catch (const std::exception& error) {
      any_failed = true;
      state.SkipWithError(error.what());
    }
  };
  benchmark::RegisterBenchmark(name.c_str(), run)->UseManualTime()->Unit(benchmark::kMicrosecond);
}

int run_cases(const Facts& facts, const std::map<std::string, double>& rates) {
  for (const auto& [key, fact] : facts) {
    const std::string value = std::visit([](const auto& held) { return concat(held); }, fact);
    benchmark::AddCustomContext(key, value);
  }
  for (const auto& [key, rate] : rates) {
    BYZCCL_CHECK(std::isnormal(rate), "measured an impossible ", key, " of ", rate);
    benchmark::AddCustomContext(key, std::to_string(rate));
  }
  const bool any_ran = benchmark::RunSpecifiedBenchmarks() > 0;
  benchmark::Shutdown();
  return any_ran && !any_failed ? 0 : 1;
}

Times times_of(std::vector<double> seconds) {
  std::sort(seconds.begin(), seconds.end());
  return {seconds.front(), seconds[seconds.size() / 2]};
}

double run_batch(State& state, std::int64_t least,
                 const std::function<double(std::int64_t)>& measure) {
  const std::int64_t iterations = std::max<std::int64_t>(least, state.max_iterations);
  double seconds = 0;
  while (state.KeepRunningBatch(iterations)) {
    seconds = measure(iterations);
    state.SetIterationTime(seconds * static_cast<double>(iterations));
  }
  return seconds;
}

}  // namespace byzccl::bench
