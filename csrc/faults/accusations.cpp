// SPDX-License-Identifier: MIT
#include "csrc/faults/accusations.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <map>
#include <set>
#include <utility>

#include "csrc/base/rank_lists.hpp"
#include "csrc/faults/ranks.hpp"

namespace byzccl::collective {
namespace {

bool accuses(const FaultReport& report) {
  return report.kind == FaultReport::Kind::kLied || report.kind == FaultReport::Kind::kContradicted;
}

bool are_enough(const std::vector<int>& accusers, const Statements& words) {
  std::set<int> voters;
  for (const int rank : accusers) voters.insert(rank / words.ranks_per_voter);
  return std::ssize(voters) > words.f;
}

/// For each rank in any accusation, the ranks that accuse it and no other peer, ascending.
std::map<int, std::vector<int>> accusers_by_rank(const Statements& words) {
  std::map<int, std::vector<int>> accusers;
  for (const auto& [rank, report] : words.fault_reports) {
    if (!accuses(report)) continue;
    std::vector<int> others = report.peers;
    std::erase(others, rank);
    for (const int peer : others) accusers.try_emplace(peer);
    if (others.size() == 1) accusers[others.front()].push_back(rank);
  }
  return accusers;
}

}  // namespace

std::vector<int> Accusation::suspects() const {
  std::vector<int> suspects = peers;
  if (is_confirmed || contains(peers, by.front())) return suspects;
  suspects.insert(std::upper_bound(suspects.begin(), suspects.end(), by.front()), by.front());
  return suspects;
}

/// The verdict may predate further accusers, in which case it also blames the first accuser.
bool Accusation::explains(int rank, const std::vector<int>& named) const {
  const auto is_named = [&](int peer) { return contains(named, peer); };
  return (contains(peers, rank) || contains(by, rank)) &&
         std::all_of(peers.begin(), peers.end(), is_named) &&
         (is_confirmed || std::any_of(by.begin(), by.end(), is_named));
}

std::vector<Accusation> accusations_in(const Statements& words) {
  std::vector<Accusation> accusations;
  for (const auto& [rank, fault_report] : words.fault_reports) {
    if (!accuses(fault_report)) continue;
    const bool lied = fault_report.kind == FaultReport::Kind::kLied;
    std::vector<int> peers = fault_report.peers;
    std::sort(peers.begin(), peers.end());
    const auto same = std::ranges::find(accusations, peers, &Accusation::peers);
    if (same != accusations.end()) {
      same->by.push_back(rank);
      same->is_confirmed = same->is_confirmed || are_enough(same->by, words);
      continue;
    }
    accusations.push_back({peers,
                           {rank},
                           lied ? concat("rank ", words.job_ranks.of(peers.front()),
                                         " broke the protocol: ", fault_report.detail)
                                : fault_report.detail});
  }
  for (const auto& [rank, by] : accusers_by_rank(words)) {
    if (!are_enough(by, words)) continue;
    const std::vector<int> alone{rank};
    const auto known = std::ranges::find(accusations, alone, &Accusation::peers);
    if (known != accusations.end()) {
      known->is_confirmed = true;
      continue;
    }
    accusations.push_back(
        {alone, by,
         concat(list_ranks(words.job_ranks.of_each(by)), " contradict rank ",
                words.job_ranks.of(rank), ": ", words.fault_reports.at(by.front()).detail),
         true});
  }
  std::ranges::stable_sort(accusations, {}, [](const Accusation& accusation) {
    return std::pair(accusation.suspects().size(), -std::ssize(accusation.by));
  });
  return accusations;
}

bool may_single_out(const Statements& words, int n) {
  bool may = false;
  for (auto& [accused, by] : accusers_by_rank(words)) {
    if (are_enough(by, words)) return false;
    for (int rank = 0; rank < n; ++rank) {
      if (rank != accused && !words.fault_reports.contains(rank)) by.push_back(rank);
    }
    may = may || are_enough(by, words);
  }
  return may;
}

}  // namespace byzccl::collective
