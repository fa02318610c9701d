// SPDX-License-Identifier: MIT
#include "csrc/faults/large_groups.hpp"

#include <algorithm>
#include <cstddef>
#include <map>
#include <optional>
#include <string_view>
#include <tuple>

#include "csrc/base/rank_lists.hpp"
#include "csrc/faults/ranks.hpp"

namespace byzccl::collective {
namespace {

/// A cycle or a dispute has at most three ranks, which must be examined together.
constexpr std::size_t kExaminedSuspects = 3;
/// An honest reader cites fewer for one suspect.
constexpr int kMostWitnesses = 64;
/// A reader sends about two requests for each rank, so this allows for a very slow store.
constexpr std::chrono::milliseconds kLongestReadingOfRank{10};

std::string reader_key(int round) { return concat("byzccl/reader/", round); }
std::string witnesses_key(int suspect) { return concat("byzccl/witnesses/", suspect); }

/// Keeps the first f + 1 witnesses of each claim that agrees() tells apart.
class Citations {
 public:
  explicit Citations(const Statements& words) : words_(words) {}

  void add_report(int by, const FaultReport& report, bool accuses_several) {
    // The ranks of one voter count as one accuser.
    const int source = misses_ranks(report) ? by : by / words_.ranks_per_voter;
    std::set<int>& sources =
        sources_[{report.kind, report.after_verdict, report.is_behind, accuses_several}];
    if (std::ssize(sources) <= words_.f && sources.insert(source).second) ranks_.push_back(by);
  }
  void add_waiting(int by) {
    if (waiting_++ <= words_.f) ranks_.push_back(by);
  }
  const std::vector<int>& ranks() const { return ranks_; }

 private:
  const Statements& words_;
  std::map<std::tuple<FaultReport::Kind, bool, bool, bool>, std::set<int>> sources_;
  int waiting_ = 0;
  std::vector<int> ranks_;
};

void read_witnesses(Transport& transport, int suspect, std::set<int>& witnesses) {
  const std::string text = transport.store().get(witnesses_key(suspect)).value_or("");
  std::string_view rest = text;
  for (int count = 0; count < kMostWitnesses; ++count) {
    const std::optional<int> rank = take_rank(rest, transport.size());
    if (!rank) return;
    witnesses.insert(*rank);
    if (rest.starts_with(',')) rest.remove_prefix(1);
  }
}

}  // namespace

bool ReaderElection::should_read() {
  const Clock::duration overdue = Clock::now() - start_ - (round_ + 1) * period_;
  if (round_ == kReaders) return overdue >= transport_.size() * kLongestReadingOfRank;
  if (overdue < Clock::duration::zero()) return false;
  const std::string me = std::to_string(transport_.rank());
  return transport_.store().put_first(reader_key(round_++), me) == me;
}

void cite_witnesses(Store& store, const std::vector<int>& suspects, const Statements& words) {
  std::map<int, Citations> against;
  for (const int suspect : suspects) against.try_emplace(suspect, words);
  const auto is_suspect = [&](int rank) { return against.contains(rank); };
  Citations against_all(words);
  for (const auto& [by, report] : words.fault_reports) {
    if (report.everybody) against_all.add_report(by, report, false);
    std::vector<int> accused = report.peers;
    std::erase(accused, by);
    const bool accuses_several = !misses_ranks(report) && accused.size() > 1;
    // A contradiction justifies only a verdict that blames all of its ranks.
    if (accuses_several && !std::ranges::all_of(report.peers, is_suspect)) continue;
    for (const int peer : accused) {
      if (is_suspect(peer)) against.at(peer).add_report(by, report, accuses_several);
    }
  }
  for (const auto& [by, awaited] : words.awaited) {
    if (by != awaited && is_suspect(awaited)) against.at(awaited).add_waiting(by);
  }
  for (const auto& [suspect, citations] : against) {
    std::vector<int> ranks = citations.ranks();
    ranks.insert(ranks.end(), against_all.ranks().begin(), against_all.ranks().end());
    store.put(witnesses_key(suspect), listed(ranks, ","));
  }
}

Sample sample_for(Transport& transport, const std::vector<int>& suspects, const FaultReport& own) {
  Sample sample{{transport.rank()}, {}};
  if (!own.peers.empty()) sample.examined.insert(own.peers.front());
  for (std::size_t i = 0; i < std::min(kExaminedSuspects, suspects.size()); ++i) {
    sample.examined.insert(suspects[(transport.rank() + i) % suspects.size()]);
  }
  for (const int rank : sample.examined) {
    if (contains(suspects, rank)) read_witnesses(transport, rank, sample.witnesses);
  }
  return sample;
}

std::vector<std::string> keys_of_large_group(int n) {
  std::vector<std::string> keys;
  if (!is_large_group(n)) return keys;
  keys.reserve(ReaderElection::kReaders + n);
  for (int round = 0; round < ReaderElection::kReaders; ++round) keys.push_back(reader_key(round));
  for (int rank = 0; rank < n; ++rank) keys.push_back(witnesses_key(rank));
  return keys;
}

}  // namespace byzccl::collective
