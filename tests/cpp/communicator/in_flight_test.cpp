// SPDX-License-Identifier: MIT
// Tests exchanges that fail while the device has not finished them.

#include "csrc/communicator/in_flight.hpp"

#include <chrono>
#include <memory>
#include <string>
#include <vector>

#include "csrc/faults/faults.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::in_flight_test {
namespace {

TEST_CASE("report() raises the failure of an exchange that never had an end on the device") {
  const auto ends = local_transports(2);
  ends[1]->abort();
  std::vector<float> x(9, 1.0f);
  Communicator communicator(test::scripted(ends[0], {.let_go = [] { return false; }}),
                            {.timeout = std::chrono::milliseconds(200)});
  Pending pending = communicator.all_reduce(x.data(), 9, DType::kFloat32, Rule::parse("mean"));
  const std::string said = test::message_of<TransportError>([&] { pending.report(); });
  CAPTURE(said);
  CHECK(said.find("may still read and write them") != std::string::npos);
  CHECK(pending.done());
  CHECK(pending.in_use());
}

class CompletedEvent final : public DeviceEvent {
 public:
  bool reached() const override { return true; }
  void wait() const override {}
};

TEST_CASE("an event that an abort has completed does not count as finished work") {
  collective::Waits waits(1);
  InFlights in_flights(std::chrono::seconds(1), waits);
  const auto finished = in_flights.add(std::make_shared<CompletedEvent>(), nullptr, "before");
  const auto aborted = in_flights.add(std::make_shared<CompletedEvent>(), nullptr, "after");
  REQUIRE(finished->reached());
  in_flights.mark_aborted();
  CHECK(finished->reached());
  CHECK_FALSE(aborted->reached());
  CHECK(aborted->in_use());
}

class UnreachedEvent final : public DeviceEvent {
 public:
  bool reached() const override { return false; }
  void wait() const override {}
};

TEST_CASE("after another rank's failure, a device gets one more poll to give its evidence") {
  constexpr std::chrono::milliseconds kTimeout{2000};
  const bool is_stalled = GENERATE(false, true);
  const test::Simulation simulation(1);
  const auto ends = local_transports(2);
  collective::Waits waits(2);
  InFlights in_flights(kTimeout, waits);
  in_flights.add(std::make_shared<UnreachedEvent>(), nullptr, "a call");
  in_flights.watch(*ends[0]);
  pause_for(kTimeout * (is_stalled ? 6 : 4) / 10);
  collective::announce(*ends[1], "out of memory");
  for (int half = 0; half < 2; ++half) {
    CHECK_NOTHROW(in_flights.watch(*ends[0]));
    pause_for(collective::poll_interval(kTimeout) / 2);
  }
  CHECK_THROWS_WITH(in_flights.watch(*ends[0]), "another rank has given up");
  CHECK((waits.state().saw_stall == Clock::now()) == is_stalled);
}

}  // namespace
}  // namespace byzccl::in_flight_test
