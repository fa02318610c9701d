// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/splits.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <ios>
#include <set>
#include <utility>

#include "csrc/base/rank_lists.hpp"
#include "csrc/faults/ranks.hpp"

namespace byzccl::collective {
namespace {

using integrity::Digest;

/// Ranks that hold the same data.
struct Camp {
  Digest digest;
  std::vector<int> ranks;
};

std::vector<Camp> camps_of(std::span<const Digest> by_rank) {
  std::vector<Camp> camps;
  for (std::size_t rank = 0; rank < by_rank.size(); ++rank) {
    const auto same = std::find_if(camps.begin(), camps.end(),
                                   [&](const Camp& camp) { return camp.digest == by_rank[rank]; });
    if (same == camps.end()) {
      camps.push_back({by_rank[rank], {static_cast<int>(rank)}});
    } else {
      same->ranks.push_back(static_cast<int>(rank));
    }
  }
  return camps;
}

/// Returns the sender and the ranks outside the largest camp. The sender does not count toward the
/// size of its camp, but breaks a tie.
std::vector<int> suspects_among(const std::vector<Camp>& camps, int n, int sender) {
  const auto size = [&](const Camp& camp) {
    return camp.ranks.size() - (contains(camp.ranks, sender) ? 1 : 0);
  };
  const Camp* largest = &camps.front();
  bool alone = true;
  for (const Camp& camp : camps) {
    if (&camp == largest || size(camp) < size(*largest)) continue;
    alone = size(camp) > size(*largest);
    if (alone || contains(camp.ranks, sender)) largest = &camp;
  }
  // A single rank that contradicts the sender is no more credible than the sender.
  const bool counts = contains(largest->ranks, sender) || (alone && size(*largest) > 1);
  std::vector<int> suspects;
  for (int rank = 0; rank < n; ++rank) {
    if (rank == sender || !counts || !contains(largest->ranks, rank)) suspects.push_back(rank);
  }
  return suspects;
}

/// Whether more than f ranks contradict the sender, so that one of them is honest.
bool refutes_sender(const Held& held, int f) {
  if (held.sender == Held::kNobody) return false;
  const Digest& claimed = held.by_rank[static_cast<std::size_t>(held.sender)];
  return std::ssize(held.by_rank) - std::ranges::count(held.by_rank, claimed) > f;
}

using Number = std::function<int(int rank)>;

std::vector<int> in_communicator(std::vector<int> ranks, const Number& number) {
  std::transform(ranks.begin(), ranks.end(), ranks.begin(), number);
  return ranks;
}

std::string describe(const std::vector<Camp>& camps, const Number& number,
                     const JobRanks& job_ranks) {
  std::string text;
  for (const Camp& camp : camps) {
    text += concat(text.empty() ? "" : ", ", std::hex, camp.digest.lanes[0], std::dec, " on ",
                   list_ranks(job_ranks.of_each(in_communicator(camp.ranks, number))));
  }
  return text;
}

/// Returns `ranks` as communicator ranks, together with the ranks that sent them their data.
std::vector<int> with_senders(const std::vector<int>& ranks, const Held& held,
                              const Number& number) {
  std::set<int> all;
  for (const int rank : ranks) {
    all.insert(number(rank));
    if (!held.sent_by.empty()) all.insert(held.sent_by[static_cast<std::size_t>(rank)]);
  }
  return {all.begin(), all.end()};
}

}  // namespace

std::optional<Split> find_split(std::span<const Held> all, int f, const Number& number,
                                const JobRanks& job_ranks) {
  std::optional<Split> split;
  for (const Held& held : all) {
    const std::vector<Camp> camps = camps_of(held.by_rank);
    if (camps.size() < 2) continue;
    const int n = static_cast<int>(held.by_rank.size());
    const bool is_refuted = refutes_sender(held, f);
    std::vector<int> suspects =
        is_refuted ? std::vector{number(held.sender)}
                   : with_senders(suspects_among(camps, n, held.sender), held, number);
    if (split && split->suspects.size() <= suspects.size()) continue;
    const char* const alone =
        is_refuted ? " has sent other data than it holds" : " is alone with it";
    std::string text =
        concat(held.name, " is not the same on all ranks: digest ",
               describe(camps, number, job_ranks), "; ", list_ranks(job_ranks.of_each(suspects)),
               suspects.size() > 1 ? " contradict each other" : alone);
    split = Split{std::move(suspects), std::move(text)};
  }
  return split;
}

}  // namespace byzccl::collective
