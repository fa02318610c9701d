// SPDX-License-Identifier: MIT
// The contracts of support/contracts.hpp on every path of the host.

#include <chrono>
#include <optional>

#include "support/catch.hpp"
#include "support/contracts.hpp"
#include "support/sanitizers.hpp"
#include "support/simulation.hpp"

namespace byzccl::contract_test {
namespace {

using namespace test::contracts;

TEST_CASE("paths: the host accepts 33, none of which is fused") { CHECK(paths({}).size() == 33); }

TEST_CASE("results: every path of the host gives that of aggregate on every rank") {
  const int n = test::kInstrumented ? 3 : GENERATE(1, 2, 3, 4, 5, 8, 11);
  set_threads(1);  // The ranks already are threads; exchange_test varies the thread count.
  int first = n;
  for (const CommunicatorOptions& path : paths({})) {
    // Simulated threads switch much faster, but only real ones can race.
    std::optional<test::Simulation> simulation;
    if (!test::kTsan && (!is_basic(path) || n != 3)) simulation.emplace(n);
    const int sample = is_basic(path) && !test::kInstrumented ? 13 : n == 3 || n == 5 ? 71 : 173;
    const int stride = test::kSampled ? sample : is_basic(path) ? 9 : n <= 5 ? 43 : 173;
    const Testbed host{.longest = is_basic(path) ? 70'001 : 5000};
    if (n <= 5 || is_basic(path) || !test::kSampled) {
      CHECK_NOTHROW(check_results(host, path, n, stride, first += 17));
    }
  }
}

TEST_CASE("mismatch: every rank raises it on every path of the host") {
  for (const CommunicatorOptions& path : paths({})) CHECK_NOTHROW(check_mismatch({}, path));
}

TEST_CASE("missing rank: every rank names it on every path of the host") {
  for (const CommunicatorOptions& path : paths({})) {
    const test::Simulation simulation(1);
    CHECK_NOTHROW(check_missing_rank({}, path, std::chrono::seconds(30)));
  }
}

TEST_CASE("abort: wait() raises it and names the rank on every path of the host") {
  for (const CommunicatorOptions& path : paths({})) {
    const test::Simulation simulation(1);
    CHECK_NOTHROW(check_abort_on_host(path));
  }
}

}  // namespace
}  // namespace byzccl::contract_test
