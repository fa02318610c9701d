// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/meetings.hpp"

#include <algorithm>
#include <numeric>
#include <thread>
#include <utility>

#include "csrc/path/path.hpp"
#include "csrc/base/rank_lists.hpp"

namespace byzccl::torch {
namespace {

/// The time in which the ranks of a meeting read its result. In a large job they poll rarely.
constexpr std::chrono::seconds kReadingTime{10};
/// A result begins with one of these.
constexpr char kMerged = '+', kLate = '-';

bool poll_until(const std::function<bool()>& is_done, std::chrono::milliseconds timeout,
                int pollers) {
  const auto start = Clock::now();
  while (!is_done()) {
    if (Clock::now() - start > timeout) return false;
    std::this_thread::sleep_for(poll_pause(pollers, Clock::now() - start));
  }
  return true;
}

}  // namespace

std::string Meetings::gather(const std::string& occasion, const std::string& own,
                             const Merge& merge, std::chrono::milliseconds timeout) {
  const std::vector<int> ranks = communicator_.left();
  const auto size = static_cast<int>(ranks.size());
  if (size == 1) return merge({{ranks.front(), own}});
  const auto place =
      static_cast<int>(std::ranges::find(ranks, communicator_.rank()) - ranks.begin());
  if (std::exchange(occasion_, occasion) != occasion) held_ = 0;
  const std::string topic = concat(occasion, "/", ++held_);
  std::vector<int> places(size);
  std::iota(places.begin(), places.end(), 0);
  StoreGather posts(*store_, topic, place, size);
  posts.post(own, /*confirm=*/false);
  std::optional<std::string> result;
  const auto is_decided = [&] {
    result = posts.result();
    if (result || place != 0 || !posts.is_complete()) return result.has_value();
    std::map<int, std::string> by_rank;
    for (const auto& text : posts.read(places))
      by_rank.emplace(ranks[by_rank.size()], text.value());
    result = posts.publish(kMerged + merge(by_rank));
    return true;
  };
  if (!poll_until(is_decided, timeout, place == 0 ? 1 : size)) {
    std::vector<int> late = posts.missing();
    if (late.empty()) late.push_back(0);
    for (int& each : late) each = JobRanks(communicator_.options().job_ranks).of(ranks[each]);
    result = posts.publish(kLate + list_ranks(late));
  }
  if (result->starts_with(kLate)) {
    throw Error(concat(result->substr(1), " did not join the inspection of the model within ",
                       std::chrono::duration<double>(timeout).count(), " s"));
  }
  // The lowest rank leaves last, because the store may end with its process.
  const std::string left = topic + "/left";
  if (place != 0) {
    store_->increment(left);
  } else if (poll_until([&] { return store_->get(left) == concat(size - 1); }, kReadingTime, 1)) {
    posts.remove(places);
    posts.remove_result();
    store_->remove({left});
  }
  return result->substr(1);
}

}  // namespace byzccl::torch
