// SPDX-License-Identifier: MIT
// Measures the fixed cost per bucket, with an exchange of 1,000 buckets of 1 KB between two ranks
// that are threads. The time is that of the median exchange.

#include <byzccl/byzccl.hpp>
#include <thread>
#include <utility>

#include "benchmarks/cpu/suite.hpp"

namespace byzccl::bench {
namespace {

constexpr int kAdds = 1000;

double time_exchanges(const Case& which, Algorithm algorithm, std::int64_t count) {
  const Rule rule = Rule::parse(which.rule);
  auto transports = local_transports(2);
  const auto run_rank = [&](int rank) {
    Communicator communicator(std::move(transports[rank]), {.algorithm = algorithm});
    std::vector<float> x(kAdds * which.d, static_cast<float>(rank));
    return time_calls(count, [&] {
      Exchange exchange = communicator.begin(rule);
      for (int i = 0; i < kAdds; ++i) exchange.add(x.data() + i * which.d, which.d, which.dtype);
      exchange.finish().wait();
    });
  };
  const std::jthread other([&] { run_rank(1); });
  return run_rank(0).median;
}

}  // namespace

void add_exchange_cases() {
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    const auto measure = [algorithm](State& state, const Case& which) {
      const auto median = [&](std::int64_t count) {
        return time_exchanges(which, algorithm, count);
      };
      state.counters["seconds_per_add"] = run_batch(state, 3, median) / kAdds;
    };
    for (const char* const rule : {"mean", "mda(f=0)"}) {
      add_case({{2, 256, DType::kFloat32}, concat("add_", to_text(algorithm)), rule}, measure);
    }
  }
}

}  // namespace byzccl::bench
