// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/meetings.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <numeric>
#include <set>

#include "csrc/base/rank_lists.hpp"
#include "csrc/health/inspections/confirmation.hpp"
#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// The time in which the ranks of a meeting read its result. In a large job they poll rarely.
constexpr std::chrono::seconds kReadingTime{10};
/// A result begins with one of these.
constexpr char kMergedMark = '+', kLateMark = '-';

std::vector<int> present_ranks(const Meetings::Member& member) {
  const std::set<int> lost(member.lost.begin(), member.lost.end());
  std::vector<int> ranks;
  for (int rank = 0; rank < member.monitor.ranks().size(); ++rank) {
    if (!lost.contains(rank)) ranks.push_back(rank);
  }
  return ranks;
}

int own_place(const Meetings::Member& member, const std::vector<int>& ranks) {
  return static_cast<int>(std::ranges::find(ranks, member.monitor.ranks().own) - ranks.begin());
}

/// Polls as one of so many `pollers`. Returns false after `timeout`.
bool poll_until(const Meetings::Member& member, const std::function<bool()>& is_done,
                Clock::duration timeout, int pollers) {
  const Deadline start = Clock::now();
  while (!is_done()) {
    const Clock::duration waited = Clock::now() - start;
    if (waited >= timeout) return false;
    member.sleep(std::min<Clock::duration>(poll_pause(pollers, waited), timeout - waited));
  }
  return true;
}

std::string name_late_ranks(std::vector<int> job_ranks) {
  constexpr std::size_t kShown = 8;
  const std::size_t count = job_ranks.size();
  std::ranges::sort(job_ranks);
  job_ranks.resize(std::min(count, kShown));
  return list_ranks(job_ranks) + (count > kShown ? concat(" and ", count - kShown, " more") : "");
}

}  // namespace

std::string Meetings::topic(const std::string& occasion, const std::string& purpose) {
  if (std::exchange(occasion_, occasion) != occasion) held_.clear();
  return concat(occasion, purpose, "/", ++held_[purpose]);
}

std::string Meetings::await_result(const Member& member, const std::vector<int>& ranks,
                                   StoreGather& posts, const Merge& merge,
                                   Clock::duration timeout) {
  const Reporter& reporter = member.monitor.reporter();
  const std::vector<int> job_ranks = member.monitor.ranks().job_ranks;
  const bool is_lowest = own_place(member, ranks) == 0;
  std::vector<int> places(ranks.size());
  std::ranges::iota(places, 0);
  std::optional<std::string> result;
  const auto is_decided = [&] {
    std::vector<std::optional<std::string>> texts;
    reporter.block([&] {
      result = posts.result();
      if (!result && is_lowest && posts.is_complete()) texts = posts.read(places);
    });
    // A rank that has given up removes its post.
    if (texts.empty() || !std::ranges::all_of(texts, [](const auto& x) { return x.has_value(); }))
      return result.has_value();
    TextsByRank by_rank;
    for (const int place : places) by_rank.emplace(ranks[place], *texts[place]);
    const std::string merged = kMergedMark + merge(by_rank);
    // All ranks have come to this meeting, so they have read the result of the last one.
    std::optional<StoreGather> last = std::exchange(last_, std::nullopt);
    reporter.block([&] {
      if (last) last->remove_result();
      result = posts.publish(merged);
    });
    last_ = posts;
    return true;
  };
  if (poll_until(member, is_decided, timeout, is_lowest ? 1 : static_cast<int>(ranks.size())))
    return *result;
  reporter.block([&] {
    std::vector<int> late = posts.missing();
    if (late.empty()) late.push_back(0);
    for (int& each : late) each = job_ranks.at(ranks[each]);
    result = posts.publish(kLateMark + name_late_ranks(late));
  });
  return *result;
}

std::expected<std::string, NoResult> Meetings::gather(const Member& member,
                                                      const std::string& topic,
                                                      const std::string& own, const Merge& merge,
                                                      Clock::duration timeout) {
  const std::vector<int> ranks = present_ranks(member);
  if (ranks.size() == 1 || store_ == nullptr) return merge({{member.monitor.ranks().own, own}});
  const int place = own_place(member, ranks);
  std::string result;
  try {
    StoreGather posts(*store_, "meeting/" + topic, place, static_cast<int>(ranks.size()));
    member.monitor.reporter().block([&] { posts.post(own, /*confirm=*/false); });
    result = await_result(member, ranks, posts, merge, timeout);
    member.monitor.reporter().block([&] { posts.remove(std::span(&place, 1)); });
  } catch (const Error& error) {
    // Once there is a result, the others rely on it.
    if (result.empty()) return std::unexpected(NoResult{error.what()});
  }
  if (result.starts_with(kMergedMark)) return result.substr(1);
  return std::unexpected(
      NoResult{concat(result.erase(0, 1), " did not join the inspection of the model within ",
                      std::chrono::duration<double>(timeout).count(), " s")});
}

void Meetings::leave(const Member& member, const std::string& topic) const {
  const std::vector<int> ranks = present_ranks(member);
  if (ranks.size() == 1 || store_ == nullptr) return;
  const Reporter& reporter = member.monitor.reporter();
  const std::string key = "meeting/" + topic + "/left";
  const auto have_all_left = [&] {
    std::optional<std::string> count;
    reporter.block([&] { count = store_->get(key); });
    return count == std::to_string(ranks.size() - 1);
  };
  try {
    if (own_place(member, ranks) != 0) return reporter.block([&] { increment_(key); });
    poll_until(member, have_all_left, kReadingTime, 1);
    reporter.block([&] { store_->remove({key}); });
  } catch (const Error&) {  // The others rely on the result.
  }
}

Inspected Meetings::inspect(const Member& member, const std::string& topic,
                            const Inspections& inspections, std::int64_t step,
                            Clock::duration timeout) {
  const Inspections::Reports own = inspections.report(step);
  std::optional<ParsedReports<Inspected>> reports;  // on the lowest rank
  const auto merge_reports = [&](const TextsByRank& texts) {
    bool wants_details = false;
    const Inspected merged = inspections.merge(reports.emplace(texts).by_rank, [&](int) {
      wants_details = true;
      return std::nullopt;
    });
    return wants_details ? "" : json_text(merged);
  };
  const auto merge_details = [&](const TextsByRank& details) {
    const auto fetch = [&](int rank) { return details.at(rank); };
    return json_text(inspections.merge(reports.value().by_rank, fetch));
  };
  auto result = gather(member, topic + "/reports", json_text(own.reports), merge_reports, timeout);
  if (result && result->empty())
    result = gather(member, topic + "/details", own.details, merge_details, timeout);
  if (!result) return result.error();
  leave(member, topic);
  return from_text<Inspected>(*result);
}

bool Meetings::confirm(const Member& member, const Inspections& inspections,
                       Clock::duration timeout) {
  const Inspections waiting = inspections.waiting();
  if (waiting.all.empty()) return false;
  const std::int64_t step = waiting.all.front().confirmation->step();
  const std::string nonce = waiting.all.front().confirmation->nonce();
  const Inspected later = inspect(member, nonce, waiting, step, timeout);
  if (const auto* const none = std::get_if<NoResult>(&later)) {
    for (const Inspection& each : waiting.all) each.confirmation->end_wait();
    inspections.monitor.checks().miss(
        {step, "the replicas differed in a pass, and " + none->reason});
    return false;
  }
  inspections.confirm(std::get<TextsByName>(later));
  return true;
}

}  // namespace byzccl::health
