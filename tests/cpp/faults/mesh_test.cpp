// SPDX-License-Identifier: MIT
// Tests vectors in parts on ranks that are connected only along the rows and columns of their mesh.

#include <chrono>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::mesh_test {
namespace {

using test::Bytes;
using test::expect;

constexpr DType kF32 = DType::kFloat32;
constexpr std::int64_t kColumns = 60;
constexpr std::chrono::milliseconds kTimeout{3000};

CommunicatorOptions options_for(int parts) {
  return {.algorithm = Algorithm::kSketched, .timeout = kTimeout, .parts = parts, .sketch_seed = 1};
}

test::Transports mesh(int n, int parts, const std::function<void(test::Message&)>& hook = nullptr) {
  return test::scripted_group(n, [&](int rank) {
    const auto reaches = [=](int to) {
      return to / parts == rank / parts || (to - rank) % parts == 0;
    };
    const auto send = [=](test::Message& message) {
      expect(reaches(message.peer), "there is no connection");
      if (hook) hook(message);
    };
    return test::Script{.before_send = send, .reaches = reaches};
  });
}

void reduce(Communicator& communicator, std::int64_t columns = kColumns) {
  Bytes x = test::random_vector(communicator.rank(), columns, kF32);
  communicator.all_reduce(x.data(), columns, kF32, Rule::parse("clipped_mean(f=1)")).wait();
}

/// Reduces on all ranks but `absent` until they fail, and returns their different verdicts.
std::set<std::vector<int>> verdicts_of(test::Transports ends, int parts, int absent,
                                       const std::function<void()>& instead = nullptr) {
  std::set<std::vector<int>> verdicts;
  test::run(std::move(ends), options_for(parts), [&](Communicator& communicator) {
    if (communicator.rank() == absent) return instead ? instead() : void();
    const Deadline start = Clock::now();
    try {
      for (int step = 0; step < 3; ++step) reduce(communicator);
      expect(false, "a failure");
    } catch (const TransportError& error) {
      expect(!error.contested() && Clock::now() - start < 2 * kTimeout, error.what());
      verdicts.insert(error.suspects());
    }
  });
  return verdicts;
}

TEST_CASE("rows and columns give the same bits as all pairs") {
  const test::Simulation simulation(1);
  const auto train = [](test::Transports ends) {
    std::vector<std::vector<Bytes>> results(ends.size());
    test::run(std::move(ends), options_for(3), [&](Communicator& communicator) {
      const int rank = communicator.rank();
      const Vote vote{.weight = rank / 3};
      for (const Ballot& ballot : {Ballot{}, Ballot{.vote = vote}, Ballot{.ignored = {2}},
                                   Ballot{.exact = true}, Ballot{.checks_result = true}}) {
        Bytes a = test::random_vector(rank, kColumns, kF32);
        Bytes b = test::constant_vector(rank == 4 ? 1e3 : rank, kColumns, kF32);
        Exchange exchange = communicator.begin(Rule::parse("clipped_mean(f=1)"), ballot);
        exchange.add(a.data(), kColumns, kF32);
        exchange.add(b.data(), kColumns, kF32);
        const Bytes weights = test::encode(exchange.finish().report().weights, DType::kFloat64);
        results[rank].insert(results[rank].end(), {a, b, weights});
      }
    });
    return results;
  };
  CHECK((train(mesh(15, 3)) == train(local_transports(15))));
}

TEST_CASE("all ranks of a mesh hear of one that calls differently, and the next call works") {
  const test::Simulation simulation(1);
  test::run(mesh(6, 2), options_for(2), [](Communicator& communicator) {
    const std::string error = test::message_of<MismatchError>(
        [&] { reduce(communicator, communicator.rank() == 3 ? 20 : 10); });
    expect(error == "ranks disagree on count: 10 from ranks 0, 1, 2, 4, 5; 20 from rank 3", error);
    reduce(communicator);
  });
}

TEST_CASE("all ranks of a mesh name one that is dead or late, also those that do not reach it") {
  const auto [n, parts] = GENERATE(table<int, int>({{6, 2}, {12, 3}, {72, 8}}));
  const int absent = GENERATE(0, 5);
  const test::Simulation simulation(absent);
  const std::set<std::vector<int>> alone{{absent}};
  CHECK(verdicts_of(mesh(n, parts), parts, absent) == alone);
  CHECK(verdicts_of(mesh(n, parts), parts, absent, [] { pause_for(3 * kTimeout); }) == alone);
}

TEST_CASE("a damaged header names its link, and not the rank whose header was relayed") {
  const int to = GENERATE(5, 7);
  const test::Simulation simulation(1);
  const auto damage = [&](test::Message& m) {
    if (m.from == 4 && m.peer == to && m.channel == Channel::kHeaders) m.flip(24);
  };
  CHECK(verdicts_of(mesh(9, 3, damage), 3, -1) == std::set<std::vector<int>>{{4, to}});
}

}  // namespace
}  // namespace byzccl::mesh_test
