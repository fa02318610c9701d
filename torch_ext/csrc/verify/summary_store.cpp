// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/summary_store.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/pause.hpp>
#include <chrono>
#include <utility>

namespace byzccl::torch::verify {
namespace {

constexpr std::chrono::seconds kStoreTimeout{5};
/// The merging rank gets this much more time for each summary.
constexpr std::chrono::milliseconds kTimePerSummary{20};
constexpr std::chrono::microseconds kShortestPause{500}, kLongestPause{200'000};
/// So many summaries are read at a time, so that each request ends within the timeout.
constexpr std::size_t kSummariesPerRequest = 64;
/// The merged summaries that stay in the store, for ranks that lag behind.
constexpr std::size_t kKeptSummaries = 64;

}  // namespace

SummaryStore::SummaryStore(c10::intrusive_ptr<c10d::Store> store, int rank) : rank_(rank) {
  if (!store) return;
  store_ = std::make_unique<TimedStore>(std::move(store), kStoreTimeout, -1, /*may_connect=*/false);
  if (rank == 0) publish("");  // The others should know the run before their first results.
}

void SummaryStore::publish(std::string summary) {
  own_ = std::move(summary);
  sent_under_.clear();
  try {
    if (store_) send();
  } catch (const std::exception&) {  // merged() tries again.
  }
}

void SummaryStore::restart() {
  ++restarts_;
  own_.clear();
}

/// Returns the prefix of this run. It changes if this rank has been there before rank 0.
std::string SummaryStore::send() {
  if (rank_ == 0 && sent_under_.empty()) store_->put("run", run_);
  std::string prefix = concat(store_->get("run").value_or(""), "/", restarts_);
  if (prefix == sent_under_) return prefix;
  const std::string key = concat(prefix, "/rank/", rank_);
  store_->put(key, own_);
  store_->has({key});  // A TCPStore does not acknowledge a put.
  return sent_under_ = prefix;
}

std::vector<std::string> SummaryStore::read_summaries(const std::string& prefix,
                                                      const std::vector<int>& ranks) {
  std::vector<std::string> summaries, keys;
  for (const int rank : ranks) {
    keys.push_back(concat(prefix, "/rank/", rank));
    if (keys.size() < kSummariesPerRequest && rank != ranks.back()) continue;
    for (auto& text : store_->get_all(keys)) summaries.push_back(std::move(text).value_or(""));
    keys.clear();
  }
  return summaries;
}

std::string SummaryStore::merged(std::int64_t step, const std::vector<int>& ranks,
                                 const Merge& merge) {
  if (!store_) return merge({own_});
  const std::string prefix = send(), key = concat(prefix, "/step/", step);
  std::string answer = ":";  // For compare-and-set, an empty value is a missing one.
  if (store_->put_first(key + "/merger", std::to_string(rank_)) == std::to_string(rank_)) {
    answer += merge(read_summaries(prefix, ranks));
    written_.push_back(key);
    if (written_.size() > kKeptSummaries) {
      store_->remove({written_.front(), written_.front() + "/merger"});
      written_.pop_front();
    }
  } else {
    const Deadline end = Clock::now() + kStoreTimeout + kTimePerSummary * std::ssize(ranks);
    for (auto pause = kShortestPause; !store_->has({key}) && Clock::now() < end;
         pause = std::min(2 * pause, kLongestPause)) {
      pause_for(pause);
    }
  }
  return store_->put_first(key, answer).substr(1);  // If one rank has given up, all do.
}

}  // namespace byzccl::torch::verify
