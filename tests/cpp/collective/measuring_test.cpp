// SPDX-License-Identifier: MIT
// Tests measuring distances in the background: while one bucket is slow, later buckets wait in a
// queue, not in additional threads.

#include "csrc/collective/measuring.hpp"

#include <latch>
#include <set>
#include <stdexcept>
#include <thread>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::collective::measuring_test {
namespace {

TEST_CASE("adds that come while one is measured share its thread, in their order") {
  std::latch go(1);
  std::vector<int> measured;
  std::set<std::thread::id> threads;
  Measuring measuring(true);
  for (int add = 0; add < 50; ++add) {
    measuring.start([&, add] {
      go.wait();
      measured.push_back(add);
      threads.insert(std::this_thread::get_id());
    });
  }
  go.count_down();
  measuring.wait();
  REQUIRE(measured.size() == 50);
  for (int add = 0; add < 50; ++add) CHECK(measured[static_cast<std::size_t>(add)] == add);
  CHECK(threads.size() == 1);
  CHECK(!threads.contains(std::this_thread::get_id()));
}

TEST_CASE("where nothing is to run beside, a start measures before it returns") {
  std::thread::id thread;
  Measuring measuring(false);
  measuring.start([&] { thread = std::this_thread::get_id(); });
  CHECK(thread == std::this_thread::get_id());
}

TEST_CASE("after a measurement that failed no other begins, and wait() throws its error") {
  std::latch go(1);
  bool began = false;
  Measuring measuring(true);
  measuring.start([&] {
    go.wait();
    throw std::runtime_error("no memory");
  });
  measuring.start([&] { began = true; });
  go.count_down();
  CHECK_THROWS_AS(measuring.wait(), std::runtime_error);
  CHECK(!began);
}

}  // namespace
}  // namespace byzccl::collective::measuring_test
