// SPDX-License-Identifier: MIT
// Tests that a communicator's monitor thread warns about stragglers.

#include <chrono>
#include <mutex>
#include <stdexcept>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/simulation.hpp"

namespace byzccl::failure_watch_test {
namespace {

using std::chrono::milliseconds;

using Words = std::vector<std::string>;

constexpr int kRanks = 3;
constexpr int kLate = 0;
constexpr milliseconds kTimeout{10'000};  // a rank warns after 1 s and polls twice a second

TEST_CASE("each rank is warned once of a straggler, and all continue with the same result") {
  const test::Simulation simulation(1);
  auto ends = local_transports(kRanks);
  std::vector<Words> told(kRanks);
  std::vector<std::vector<float>> x(kRanks, std::vector<float>(100, 1.0f));
  test::run(kRanks, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    std::mutex mutex;
    CommunicatorOptions options{.timeout = kTimeout};
    options.warn = [&](const std::string& words) {
      const std::lock_guard lock(mutex);
      told[index].push_back(words);
      throw std::runtime_error("nobody hears it");
    };
    Communicator communicator(ends[index], options);
    const auto reduce = [&] {
      communicator.all_reduce(x[index].data(), 100, DType::kFloat32, Rule::parse("mean")).wait();
    };
    reduce();
    if (rank == kLate) pause_for(milliseconds(2500));
    reduce();
  });
  for (int rank = 0; rank < kRanks; ++rank) {
    const auto& words = told[static_cast<std::size_t>(rank)];
    CAPTURE(rank, words);
    CHECK(x[static_cast<std::size_t>(rank)] == x[0]);
    const std::string late =
        concat("[late-rank] rank ", kLate, " is 1 s late (step 1, all_reduce mean); rank ", rank,
               " gives it 10 s");
    CHECK(words == (rank == kLate ? Words{} : Words{late}));
  }
}

}  // namespace
}  // namespace byzccl::failure_watch_test
