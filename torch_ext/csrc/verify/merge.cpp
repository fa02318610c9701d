// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/merge.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <limits>

#include "torch_ext/csrc/verify/fields.hpp"
#include "torch_ext/csrc/verify/message_records.hpp"

namespace byzccl::torch::verify {
namespace {

/// A healthy kernel may be unrepeatable on all ranks. So many show that no device is the cause.
constexpr int kMostUnrepeatable = 64;

template <class Take>
void for_each_part(std::string_view text, const Take& take) {
  for (FieldReader in(text); in.has_more();) {
    const CheckPart part{in.number(), static_cast<Topic>(in.number())};
    take(part, in.text());
  }
}

}  // namespace

std::string text_of_parts(const PartTexts& parts) {
  FieldWriter out;
  for (const auto& [part, text] : parts)
    out << part.first << static_cast<std::int64_t>(part.second) << text;
  return std::move(out.bytes);
}

std::string Post::text() const {
  FieldWriter out;
  out << summary.text() << last_wrong.first << last_wrong.second << text_of_parts(digests)
      << text_of_parts(details);
  return std::move(out.bytes);
}

void MergedChecks::ask(int rank, const CheckPart& part) {
  std::string& bits = requests[part];
  if (rank / 8 >= std::ssize(bits)) bits.resize(rank / 8 + 1);
  bits[rank / 8] = static_cast<char>(bits[rank / 8] | 1 << rank % 8);
}

bool MergedChecks::asks(int rank, const CheckPart& part) const {
  const std::string& bits = requests.at(part);
  return rank / 8 < std::ssize(bits) && (bits[rank / 8] & 1 << rank % 8) != 0;
}

std::string MergedChecks::text() const {
  FieldWriter out;
  out << failure << began << summary.text() << text_of_parts(requests);
  for (const auto& [step, outcome, attachment] : checks)
    out << step << outcome << (attachment ? 1 : 0) << attachment.value_or("");
  return std::move(out.bytes);
}

MergedChecks MergedChecks::parse(std::string_view text) {
  FieldReader in(text);
  MergedChecks merged{std::string(in.text()), in.number(), Summary::parse(in.text())};
  for_each_part(in.text(), [&](const CheckPart& part, auto bits) { merged.requests[part] = bits; });
  while (in.has_more()) {
    merged.checks.push_back({in.number(), std::string(in.text())});
    const bool is_attached = in.number() != 0;
    if (const auto attachment = in.text(); is_attached)
      merged.checks.back().attachment = attachment;
  }
  return merged;
}

CheckMerge::CheckMerge(Scope scope, std::vector<std::string> posts, ReadDetails read)
    : scope_(std::move(scope)), posts_(std::move(posts)), read_(std::move(read)) {
  merged_.began = scope_.step;
  merged_.summary.step = std::numeric_limits<std::int64_t>::max();
  for (std::size_t i = 0; i < posts_.size(); ++i)
    read_post(scope_.ranks[i], scope_.job_ranks[i], posts_[i]);
  if (!merged_.summary.breakdown.empty()) checks_.clear();
  checks_.erase(checks_.begin(), checks_.upper_bound(last_wrong_.first));
  checks_.erase(checks_.upper_bound(merged_.summary.step), checks_.end());
  for (auto& [step, check] : checks_) judge(step, check);
}

void CheckMerge::read_post(int rank, int job_rank, std::string_view post) {
  rank_of_[job_rank] = rank;
  FieldReader in(post);
  Summary one = Summary::parse(in.text());
  one.slowest = job_rank;
  std::erase_if(one.entries, [&](const Summary::Entry& each) {
    return each.errors == 0 && ++unrepeatable_[each.name] > kMostUnrepeatable;
  });
  merged_.summary.merge(one);
  const decltype(last_wrong_) wrong{in.number(), in.text()};
  if (!wrong.second.empty()) last_wrong_ = std::max(last_wrong_, wrong);
  for_each_part(in.text(), [&](const CheckPart& part, std::string_view text) {
    if (part.first <= scope_.complete) return;
    Check& check = checks_[part.first];
    if (part.second == Topic::kCollectives) check.collectives[job_rank] = text;
    if (part.second == Topic::kMessages) check.messages[job_rank] = text;
    if (part.second == Topic::kAttachment && !text.empty()) check.attachments[rank] = text;
  });
  for_each_part(in.text(),
                [&](const CheckPart& part, auto text) { details_[{rank, part}] = text; });
}

std::optional<std::string_view> CheckMerge::fetch(int rank, const CheckPart& part) {
  BYZCCL_CHECK(std::ranges::binary_search(scope_.ranks, rank), "rank ", rank,
               " is not in the check");
  if (read_ && !read_texts_.contains(rank)) {
    for_each_part(read_texts_[rank] = read_(rank),
                  [&](const CheckPart& each, auto text) { details_[{rank, each}] = text; });
  }
  if (read_ || details_.contains({rank, part})) return details_[{rank, part}];
  merged_.ask(rank, part);
  return std::nullopt;
}

void CheckMerge::judge(std::int64_t step, Check& check) {
  const auto details_of = [&](Topic topic) -> FetchDetails {
    return
        [this, step, topic](int job_rank) { return fetch(rank_of_.at(job_rank), {step, topic}); };
  };
  std::string lone_calls, lone_ends;
  CollectiveOutcome outcome = judge_collectives(check.collectives, details_of(Topic::kCollectives),
                                                scope_.shares ? &lone_calls : nullptr);
  const JudgedLinks links = judge_messages(check.messages, details_of(Topic::kMessages), outcome,
                                           scope_.shares ? &lone_ends : nullptr);
  outcome.is_undecided |= !links.missing.empty();
  check.outcome = outcome.text();
  if (!lone_calls.empty() || !lone_ends.empty())
    check.shared = (FieldWriter() << lone_calls << lone_ends).bytes;
  if (check.attachments.empty()) return;
  for (const int rank : scope_.ranks) check.attachments.try_emplace(rank);
}

MergedChecks CheckMerge::finish(const MergeDetails& merge, const ShareMessages& share,
                                const std::function<void(const std::exception&)>& on_error) {
  Summary& all = merged_.summary;
  if (last_wrong_.first >= 0)
    merged_.checks.push_back({last_wrong_.first, std::string(last_wrong_.second)});
  std::int64_t complete = std::max(scope_.complete, last_wrong_.first);
  for (const auto& [step, check] : checks_) {
    MergedChecks::Check result{step, check.outcome};
    const CheckPart part{step, Topic::kAttachment};
    bool has_failed = false;
    try {
      if (share && !check.shared.empty()) share(step, check.shared);
      if (merge && !check.attachments.empty()) {
        result.attachment =
            merge(step, check.attachments, [&](int rank) { return fetch(rank, part); });
      }
    } catch (const std::exception& error) {
      has_failed = true;
      if (on_error) on_error(error);
    }
    // The checks become complete in order. Later ones are still merged, for their requests.
    if (!merged_.requests.empty() && merged_.requests.begin()->first.first <= step) {
      all.step = complete;
      continue;
    }
    if (has_failed) all.failed_step = std::max(all.failed_step, step);
    merged_.checks.push_back(std::move(result));
    complete = step;
  }
  return std::move(merged_);
}

}  // namespace byzccl::torch::verify
