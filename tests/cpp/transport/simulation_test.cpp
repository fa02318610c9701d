// SPDX-License-Identifier: MIT
// Tests the library on virtual time: a seed reproduces a run, and timeouts take no real time.

#include "support/simulation.hpp"

#include <chrono>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/trial.hpp"

namespace byzccl::simulation_test {
namespace {

using std::chrono::seconds;
using test::Simulation;

TEST_CASE("a rank that is silent for 30 s is named at once") {
  const auto real_start = std::chrono::steady_clock::now();
  const auto fates = test::try_out({.culprit_calls = false});
  const auto real = std::chrono::steady_clock::now() - real_start;
  for (int rank = 0; rank < test::kRanks; ++rank) {
    if (rank == test::kCulprit) continue;
    const test::Fate& fate = fates[static_cast<std::size_t>(rank)];
    CAPTURE(rank);
    CHECK(fate.message == "rank 3 did not answer within 30 s (step 0, all_reduce krum(f=1))");
    CHECK(fate.took >= seconds(30));
    CHECK(real < fate.took);
  }
}

/// Returns the order in which the ranks of a group send.
std::string trace_of(std::uint64_t seed) {
  const Simulation simulation(seed);
  std::string trace;  // one thread runs at a time
  const auto record = [&](test::Message& m) { trace += concat(m.from, ">", m.peer, " "); };
  const test::Transports ends = test::scripted_group(4, [&](int) { return test::Script{record}; });
  test::run(ends, {}, [&](Communicator& communicator) {
    std::vector<float> x(1000, 1.0f);
    communicator.all_reduce(x.data(), 1000, DType::kFloat32, Rule::parse("krum(f=0)")).wait();
  });
  return trace;
}

TEST_CASE("a seed decides the order in which ranks act") {
  CHECK(trace_of(1) == trace_of(1));
  CHECK(trace_of(1) != trace_of(2));
}

TEST_CASE("time jumps to the next deadline when all wait") {
  const Simulation simulation(1);
  const Deadline start = Clock::now();
  std::vector<int> order;
  test::run(3, [&](int rank) {
    pause_for(std::chrono::hours(3 - rank));
    order.push_back(rank);
  });
  CHECK(order == std::vector<int>{2, 1, 0});
  CHECK(Clock::now() - start == std::chrono::hours(3));
}

}  // namespace
}  // namespace byzccl::simulation_test
