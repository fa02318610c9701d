// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/peers.hpp"

#include <algorithm>
#include <cmath>
#include <functional>

namespace byzccl::health {
namespace {

/// How improbable a rank's count must be if all ranks are alike. It is shared among the ranks.
constexpr double kChanceAmongPeers = 1e-6;
/// In a long window, even a slight difference between the ranks' data would be that improbable.
constexpr std::int64_t kLeastOdds = 3;
/// Up to so many ranks, a burst seldom makes a suspect, and a fault is identified without delay.
constexpr std::size_t kFewPeers = 8;
/// Peers whose bursts go on more often than this must not excuse a fault for long.
constexpr double kMostContinued = 0.5;

double log_factorial(std::int64_t n) {
  int sign = 0;  // std::lgamma() would write it to a global variable.
  return lgamma_r(static_cast<double>(n + 1), &sign);
}

double log_binomial(std::int64_t n, std::int64_t k) {
  return log_factorial(n) - log_factorial(k) - log_factorial(n - k);
}

/// Returns the hypergeometric probability of this split of events; 1 if it is nearly even.
double chance_of_split(EventCount own, EventCount peers) {
  if (own.events * (peers.steps - peers.events) <=
      kLeastOdds * peers.events * (own.steps - own.events)) {
    return 1;
  }
  const double ways = log_binomial(own.steps, own.events) + log_binomial(peers.steps, peers.events);
  return std::exp(ways - log_binomial(own.steps + peers.steps, own.events + peers.events));
}

}  // namespace

Peers::Peers(const std::vector<Events>& events, const std::vector<int>& trusted, std::int64_t k,
             int f, const Windows& windows)
    : events_(events), windows_(windows), fewest_peers_(std::ssize(events) - f) {
  for (const int rank : trusted) {
    const Events& own = events.at(rank);
    if (own.streak() >= k) continue;  // Ranks that fail together must not excuse each other.
    peers_.push_back(rank);
    for (std::size_t i = 0; i < windows.size(); ++i) {
      const EventCount count = own.within(windows[i]);
      totals_[i].events += count.events;
      totals_[i].steps += count.steps;
    }
    bursts_ += own.bursts(windows.back());
    // Nor must up to f ranks that fail now and then. Leaving out peers with fewer than k events
    // would make a suspect of the first healthy rank that draws k rare samples.
    if (own.count() >= k) repeated_.push_back(rank);
  }
  std::ranges::stable_sort(repeated_, std::greater(),
                           [&](int rank) { return events[rank].count(); });
}

bool Peers::is_alone(int rank) const {
  const EventCount whole = of_peers(rank).back();
  return whole.events == 0 && whole.steps > 0;
}

bool Peers::is_first(int rank) const {
  const auto has_no_earlier = [this](int each) {
    const Events& own = events_.at(each);
    return own.count() == (own.is_newest() ? 1 : 0);
  };
  return has_no_earlier(rank) && std::ranges::all_of(peers_, has_no_earlier);
}

bool Peers::is_far_ahead(int rank) const {
  const Events& own = events_.at(rank);
  const Counts counts = of_peers(rank);
  // The rate of all ranks may have risen lately, as that of zeros does when a policy improves.
  std::vector<EventCount> baselines = {counts.back()};
  for (std::size_t i = 0; i + 1 < counts.size(); ++i) {
    if (counts[i].events > 1) baselines.push_back(counts[i]);
  }
  const double limit = kChanceAmongPeers / static_cast<double>(events_.size());
  const auto is_improbable = [&](std::int64_t window) {
    const auto is_ahead = [&](EventCount baseline) {
      return chance_of_split(own.within(window), baseline) < limit;
    };
    return std::ranges::all_of(baselines, is_ahead) && chance_of_bursts(rank, window) < limit;
  };
  return is_improbable(own.streak()) || std::ranges::any_of(windows_, is_improbable);
}

/// Returns the probability of the rank's events if they go on as often as its peers' do. A long
/// document makes outliers in consecutive steps, which are no independent evidence.
double Peers::chance_of_bursts(int rank, std::int64_t window) const {
  const EventCount own = events_[rank].within(window);
  const std::int64_t bursts = events_[rank].bursts(window);
  if (own.events == bursts || events_.size() <= kFewPeers) return 0;
  const EventCount peers = of_peers(rank).back();
  std::int64_t peer_bursts = bursts_;
  for (const int each : left_out(rank)) peer_bursts -= events_[each].bursts(windows_.back());
  // Laplace's rule of succession allows for how few bursts the peers may have had.
  const std::int64_t continued = peers.events - peer_bursts;
  const double goes_on = std::min(
      kMostContinued, static_cast<double>(continued + 1) / static_cast<double>(peers.events + 2));
  const double lengths = log_binomial(own.events - 1, bursts - 1) +
                         static_cast<double>(own.events - bursts) * std::log(goes_on);
  const double starts = chance_of_split({bursts, own.steps - own.events + bursts},
                                        {peer_bursts, peers.steps - continued});
  return starts * std::exp(std::min(0.0, lengths));
}

std::vector<int> Peers::left_out(int rank) const {
  std::vector<int> ranks;
  if (std::ranges::binary_search(peers_, rank)) ranks.push_back(rank);
  for (const int each : repeated_) {
    if (std::ssize(peers_) - std::ssize(ranks) <= fewest_peers_) break;
    if (each != rank) ranks.push_back(each);
  }
  return ranks;
}

Peers::Counts Peers::of_peers(int rank) const {
  Counts counts = totals_;
  for (const int each : left_out(rank)) {
    for (std::size_t i = 0; i < windows_.size(); ++i) {
      const EventCount part = events_[each].within(windows_[i]);
      counts[i].events -= part.events;
      counts[i].steps -= part.steps;
    }
  }
  return counts;
}

}  // namespace byzccl::health
