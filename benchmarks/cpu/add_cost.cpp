// SPDX-License-Identifier: MIT
// Measures the fixed cost per bucket, with an exchange of 1,000 buckets of 1 KB among ranks that
// are threads. Prints microseconds per bucket, as the median of 9 exchanges, for each algorithm and
// two rules.

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cstdio>
#include <string>
#include <thread>
#include <utility>
#include <vector>

namespace {

constexpr int kRanks = 2;
constexpr int kAdds = 1000;
constexpr std::int64_t kColumns = 256;
constexpr int kRepeats = 9;

/// Returns the microseconds per bucket on the calling rank.
double measure(byzccl::Communicator& communicator, const byzccl::Rule& rule) {
  std::vector<float> x(kAdds * kColumns, static_cast<float>(communicator.rank()));
  std::vector<double> times;
  for (int repeat = 0; repeat <= kRepeats; ++repeat) {
    const auto begin = std::chrono::steady_clock::now();
    byzccl::Exchange exchange = communicator.begin(rule);
    for (int i = 0; i < kAdds; ++i) {
      exchange.add(x.data() + i * kColumns, kColumns, byzccl::DType::kFloat32);
    }
    exchange.finish().wait();
    const std::chrono::duration<double, std::micro> time = std::chrono::steady_clock::now() - begin;
    if (repeat > 0) times.push_back(time.count() / kAdds);  // Run 0 is a warm-up.
  }
  std::nth_element(times.begin(), times.begin() + kRepeats / 2, times.end());
  return times[kRepeats / 2];
}

}  // namespace

int main() {
  for (const auto algorithm : {byzccl::Algorithm::kSharded, byzccl::Algorithm::kRing}) {
    for (const char* const text : {"mean", "mda(f=0)"}) {
      const byzccl::Rule rule = byzccl::Rule::parse(text);
      auto ends = byzccl::local_transports(kRanks);
      std::vector<std::jthread> ranks;
      for (auto& end : ends) {
        ranks.emplace_back([&rule, algorithm, transport = std::move(end)]() mutable {
          byzccl::Communicator communicator(std::move(transport), {.algorithm = algorithm});
          const double time = measure(communicator, rule);
          if (communicator.rank() > 0) return;
          const std::string name(to_text(algorithm));
          std::printf("%-8s %-10s %6.1f us an add\n", name.c_str(), to_text(rule).c_str(), time);
        });
      }
    }
  }
}
