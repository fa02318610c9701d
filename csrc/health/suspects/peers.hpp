// SPDX-License-Identifier: MIT
// Decides whether something happens to one rank far more often than to its peers. A fault stays
// with its rank, whereas rare samples and batches without a loss visit all ranks.

#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "csrc/health/suspects/events.hpp"

namespace byzccl::health {

/// Compares the ranks' events of one kind in one step.
class Peers {
 public:
  /// Numbers of steps, ascending.
  using Windows = std::array<std::int64_t, 3>;

  /// @param events   those of each rank; they must outlive it
  /// @param trusted  the ranks that may serve as peers, ascending
  Peers(const std::vector<Events>& events, const std::vector<int>& trusted, std::int64_t k, int f,
        const Windows& windows);

  /// Whether the rank has peers, and none of them has had an event.
  bool is_alone(int rank) const;
  /// Whether neither the rank nor a peer has had an event before the newest step.
  bool is_first(int rank) const;
  /// Whether chance cannot explain how many more events the rank has had.
  bool is_far_ahead(int rank) const;

 private:
  using Counts = std::array<EventCount, 3>;  // one for each window

  double chance_of_bursts(int rank, std::int64_t window) const;
  std::vector<int> left_out(int rank) const;
  Counts of_peers(int rank) const;

  const std::vector<Events>& events_;
  Windows windows_;
  std::int64_t fewest_peers_;
  std::vector<int> peers_;     // ascending
  std::vector<int> repeated_;  // the peers with at least k events, those with the most first
  Counts totals_ = {};
  std::int64_t bursts_ = 0;
};

}  // namespace byzccl::health
