// SPDX-License-Identifier: MIT
#include "csrc/faults/accusations.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <utility>

#include "csrc/faults/ranks.hpp"

namespace byzccl::collective {

std::vector<int> Accusation::suspects() const {
  std::vector<int> suspects = peers;
  if (is_confirmed || contains(peers, by.front())) return suspects;
  suspects.insert(std::upper_bound(suspects.begin(), suspects.end(), by.front()), by.front());
  return suspects;
}

/// The verdict may predate a second accuser, in which case it also blames the first accuser.
bool Accusation::explains(int rank, const std::vector<int>& named) const {
  const auto is_named = [&](int peer) { return contains(named, peer); };
  return (contains(peers, rank) || contains(by, rank)) &&
         std::all_of(peers.begin(), peers.end(), is_named) &&
         (is_confirmed || std::any_of(by.begin(), by.end(), is_named));
}

std::vector<Accusation> accusations_in(const Statements& words) {
  std::vector<Accusation> accusations;
  for (const auto& [rank, fault_report] : words.fault_reports) {
    const bool lied = fault_report.kind == FaultReport::Kind::kLied;
    if (!lied && fault_report.kind != FaultReport::Kind::kContradicted) continue;
    std::vector<int> peers = fault_report.peers;
    std::sort(peers.begin(), peers.end());
    const auto same = std::ranges::find(accusations, peers, &Accusation::peers);
    if (same != accusations.end()) {
      same->is_confirmed |=
          rank / words.ranks_per_voter != same->by.front() / words.ranks_per_voter;
      same->by.push_back(rank);
      continue;
    }
    accusations.push_back(
        {peers,
         {rank},
         lied ? concat("rank ", peers.front(), " broke the protocol: ", fault_report.detail)
              : fault_report.detail});
  }
  std::ranges::stable_sort(accusations, {}, [](const Accusation& accusation) {
    return std::pair(accusation.suspects().size(), -std::ssize(accusation.by));
  });
  return accusations;
}

}  // namespace byzccl::collective
