// SPDX-License-Identifier: MIT
// Measures how the rules' selection time grows with the number of vectors, compared with computing
// the distance matrix D for vectors of 1,000 elements, on one thread. It runs the given rules, or
// all rules with f = (n - 3) / 4 (mda: at most 31; smea: at most 1,000 sets).

#include <CLI/CLI.hpp>
#include <algorithm>
#include <byzccl/cpu.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/scaling.hpp>
#include <byzccl/rules/select.hpp>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "benchmarks/common/cases.hpp"
#include "benchmarks/common/record.hpp"
#include "benchmarks/common/stopwatch.hpp"
#include "benchmarks/cpu/vectors.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/device/device.hpp"

namespace byzccl::bench {
namespace {

constexpr int kSizes[] = {8, 16, 32, 64, 128, 256};
constexpr std::int64_t kColumns = 1000;

struct Options {
  std::vector<std::string> rules;
  std::string json;
  std::string commit;
  double seconds = 0.1;
};

/// Returns the squared distances between all pairs of rows, and the seconds to compute them.
std::pair<std::vector<double>, double> pair_sums(std::span<const void* const> x,
                                                 const Patience& patience) {
  const int rows = static_cast<int>(x.size());
  const std::int64_t ends[] = {1};
  std::vector<double> sums(static_cast<std::size_t>(rules::pair_count(rows)));
  const auto work = [&] {
    cpu::pairwise_distances({x, kColumns, DType::kFloat32}, rules::grid(kColumns, rows).tile, ends,
                            sums.data());
  };
  const double seconds = time_of(work, patience).best;
  return {std::move(sums), seconds};
}

/// Returns the distance matrix D [n + 1, n]. Its last row holds the squared norms, which equal the
/// distances to the initial previous output and approximate the distances to the centre.
std::vector<double> distances(std::span<const void* const> vectors) {
  const int n = static_cast<int>(vectors.size());
  std::vector<const void*> rows(vectors.begin(), vectors.end());
  rows.push_back(nullptr);  // the zero vector
  const std::vector<double> sums = pair_sums(rows, {.least = 1, .seconds = 0}).first;
  std::vector<double> D(static_cast<std::size_t>(n) * (n + 1));
  make_cpu_device()->assemble(sums.data(), 1, n + 1, n, D.data());
  return D;
}

/// Whether the rule's selection depends on distances or norms.
bool selects(const std::string& text, int n) {
  const Plan plan = byzccl::plan(Rule::parse(text), n);
  return plan.rows > 0 && (plan.needs_distances || plan.needs_norms);
}

double time_of_selection(const std::string& text, int n, const std::vector<double>& D,
                         const Patience& patience) {
  Plan plan = byzccl::plan(Rule::parse(text), n);
  if (plan.needs_own) plan.own = 0;
  std::vector<double> memory(rules::decision_bytes(plan) / sizeof(double) + 1);
  std::vector<double> scratch(rules::select_scratch_bytes(plan) / sizeof(double) + 1);
  const rules::Decision decision = rules::decision_at(plan, memory.data());
  std::vector<double> norms(static_cast<std::size_t>(n));
  const auto work = [&] {
    if (plan.needs_norms) {
      std::copy(D.end() - n, D.end(), norms.begin());
      rules::scale_rows(rules::Solo{}, plan, norms.data(), decision);
    }
    rules::select(rules::Solo{}, plan, {D.data(), DType::kFloat32}, decision, scratch.data());
  };
  return time_of(work, patience).best;
}

void run(const Options& options) {
  set_threads(1);
  const Patience patience{.least = 3, .seconds = options.seconds};
  Record record(options.json);
  Json machine = machine_facts();
  if (!options.commit.empty()) machine["commit"] = options.commit;
  record.set("machine", machine);
  std::printf("microseconds for n =");
  for (const int n : kSizes) std::printf(" %8d", n);
  std::printf("\n%-20s", "distances");
  std::vector<std::vector<double>> D;
  for (const int n : kSizes) {
    const Vectors vectors(n, kColumns, DType::kFloat32);
    D.push_back(distances(vectors.first(n)));
    const double seconds = pair_sums(vectors.first(n), patience).second;
    std::printf(" %8.1f", 1e6 * seconds);
    record.add(
        {{"step", "distances of few columns"}, {"n", n}, {"d", kColumns}, {"seconds", seconds}});
  }
  const bool are_given = !options.rules.empty();
  const std::size_t rules =
      are_given ? options.rules.size() : rule_texts(kSizes[0], kColumns).size();
  for (std::size_t rule = 0; rule < rules; ++rule) {
    const auto text_at = [&](int n) {
      return are_given ? options.rules[rule] : rule_texts(n, kColumns)[rule];
    };
    if (!selects(text_at(kSizes[0]), kSizes[0])) continue;
    std::printf("\n%-20s", text_at(kSizes[0]).c_str());
    for (std::size_t k = 0; k < std::size(kSizes); ++k) {
      const int n = kSizes[k];
      const double seconds = time_of_selection(text_at(n), n, D[k], patience);
      std::printf(" %8.1f", 1e6 * seconds);
      std::fflush(stdout);
      record.add({{"step", "select"}, {"rule", text_at(n)}, {"n", n}, {"seconds", seconds}});
    }
  }
  std::printf("\n");
  record.save();
}

}  // namespace
}  // namespace byzccl::bench

int main(int argc, char** argv) {
  byzccl::bench::Options options;
  CLI::App app("Measures how long rules take to select, for 8 to 256 vectors.");
  app.add_option("rules", options.rules, "instead of all rules");
  app.add_option("--json", options.json, "file to write");
  app.add_option("--commit", options.commit, "what is measured, for the record");
  app.add_option("--seconds", options.seconds, "how long a figure is repeated");
  CLI11_PARSE(app, argc, argv);
  try {
    byzccl::bench::run(options);
  } catch (const std::exception& error) {
    std::fprintf(stderr, "%s\n", error.what());
    return 1;
  }
}
