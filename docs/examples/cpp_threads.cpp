// SPDX-License-Identifier: MIT
// Ranks that are threads of one process, without torch: five bring a vector each, one of them
// nonsense, and all get the same result, close to the honest mean. Over a network only the
// transports differ.

#include <byzccl/byzccl.hpp>
#include <cstddef>
#include <cstdio>
#include <cstdlib>
#include <thread>
#include <vector>

int main() {
  constexpr int kRanks = 5;
  constexpr int kByzantineRank = 4;
  const auto setting = byzccl::setting_against(byzccl::Threat::kFaults, {.ranks = kRanks});
  const auto transports = byzccl::local_transports(kRanks);
  std::vector<std::vector<float>> x(kRanks);  // [rank]

  const auto run = [&](int rank) {
    std::vector<float>& own = x[static_cast<std::size_t>(rank)];
    own.assign(1000, rank == kByzantineRank ? -1e6f : 1.0f + 0.01f * static_cast<float>(rank));

    byzccl::Communicator communicator(transports[static_cast<std::size_t>(rank)], setting.options);
    byzccl::Pending pending =
        communicator.all_reduce(own.data(), 1000, byzccl::DType::kFloat32, setting.rule);
    pending.wait();  // x may be used again, and holds the aggregate
    if (rank != 0) return;
    const byzccl::Report report = pending.report();
    for (int i = 0; i < kRanks; ++i) {
      std::printf("rank %d: weight %.2f\n", i, report.weights[static_cast<std::size_t>(i)]);
    }
  };
  {
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < kRanks; ++rank) threads.emplace_back(run, rank);
  }

  std::printf("every rank has %.2f\n", x[0][0]);
  bool good = x[0][0] >= 1.0f && x[0][0] <= 1.04f;
  for (const std::vector<float>& result : x) good = good && result == x[0];
  return good ? EXIT_SUCCESS : EXIT_FAILURE;
}
