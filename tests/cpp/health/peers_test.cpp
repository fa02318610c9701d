// SPDX-License-Identifier: MIT
// A rank's events in a window, and whether it has far more of them than its peers.

#include "csrc/health/suspects/peers.hpp"

#include <algorithm>
#include <cmath>
#include <deque>
#include <numeric>
#include <random>
#include <span>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::health::peers_test {
namespace {

constexpr int kWindow = 1000;
using Steps = std::vector<int>;

double uniform(std::mt19937& random) { return (static_cast<double>(random()) + 0.5) / 0x1p32; }

/// Returns the steps of one rank's outliers, each of which goes on with a probability of 0.3.
Steps bursts(std::mt19937& random) {
  const auto pause = [&] { return 1 + static_cast<int>(-std::log(uniform(random)) / 2e-4); };
  Steps found;
  for (int step = pause(); step < 40'000; step += pause()) {
    found.push_back(step);
    while (uniform(random) < 0.3) found.push_back(++step);
  }
  return found;
}

bool stands_out(std::span<const Steps> outliers, int rank, int step) {
  std::vector<Events> events(outliers.size());
  for (std::size_t each = 0; each < outliers.size(); ++each) {
    auto next = std::ranges::upper_bound(outliers[each], step - kWindow);
    for (int now = step - kWindow + 1; now <= step; ++now) {
      const bool has_happened = next != outliers[each].end() && *next == now;
      events[each].add(has_happened, kWindow);
      if (has_happened) ++next;
    }
  }
  std::vector<int> all(outliers.size());
  std::iota(all.begin(), all.end(), 0);
  const Peers peers(events, all, 3, static_cast<int>(all.size() / 4), {20, 100, kWindow});
  return peers.is_alone(rank) || peers.is_far_ahead(rank);
}

int count_suspects(std::span<const Steps> outliers) {
  int count = 0;
  for (int rank = 0; rank < std::ssize(outliers); ++rank) {
    const Steps& own = outliers[rank];
    bool is_suspect = false;
    for (std::size_t i = 2; i < own.size() && !is_suspect; ++i)
      is_suspect =
          kWindow < own[i] && own[i] < own[i - 2] + 20 && stands_out(outliers, rank, own[i]);
    if (is_suspect) ++count;
  }
  return count;
}

TEST_CASE("events are counted as in a list of the window's steps") {
  std::mt19937 random(1);
  for (const int window : {1, 3, 64, 65, 200}) {
    Events events;
    std::deque<bool> steps;  // newest first
    for (int step = 0; step < 500; ++step) {
      steps.push_front(uniform(random) < (step / 100 % 2 == 0 ? 0.2 : 0.95));
      events.add(steps.front(), window);
      if (std::ssize(steps) > window) steps.pop_back();
      const auto recent = std::min<std::int64_t>(std::ssize(steps), 1 + step % 90);
      std::int64_t runs = 0;
      for (int age = 0; age < recent; ++age) runs += steps[age] && (age == 0 || !steps[age - 1]);
      REQUIRE(events.steps() == std::ssize(steps));
      REQUIRE(events.count() == std::ranges::count(steps, true));
      REQUIRE(events.empty() == (events.count() == 0));
      REQUIRE(events.streak() == std::ranges::find(steps, false) - steps.begin());
      REQUIRE(events.within(recent).events ==
              std::count(steps.begin(), steps.begin() + recent, true));
      REQUIRE(events.bursts(recent) == runs);
    }
  }
}

TEST_CASE("bursts make no more suspects among 256 ranks than among 8") {
  std::mt19937 random(0);
  std::vector<Steps> outliers(256);
  for (Steps& each : outliers) each = bursts(random);
  CHECK(count_suspects(outliers) <= count_suspects(std::span(outliers).first(8)));
  outliers[0].resize(12);
  std::iota(outliers[0].begin(), outliers[0].end(), 5001);
  CHECK(stands_out(outliers, 0, 5012));
}

}  // namespace
}  // namespace byzccl::health::peers_test
