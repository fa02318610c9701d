// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement/agreement.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <string>
#include <utility>

#include "csrc/collective/agreement/differences.hpp"
#include "csrc/pipeline/decide.hpp"

namespace byzccl::collective {
namespace {

/// Evaluates headers that all ranks received identically.
/// @param differ  whether some header differs from this rank's
Agreement outcome_of(const Subgroup& group, const std::vector<Header>& headers, bool differ,
                     std::exception_ptr refusal) {
  std::int64_t step = 0;
  bool any_refused = false;
  bool all_refused = true;
  bool all_last = true;
  std::string refusals;
  for (const Header& header : headers) {
    if (header.version != kVersion) continue;
    step = std::max(step, header.step);
    any_refused = any_refused || header.refused != 0;
    all_refused = all_refused && header.refused != 0;
    all_last = all_last && header.last != 0;
    if (header.refused != 0) {
      refusals += concat("rank ", group.path().job_ranks.of(header.rank),
                         " refused: ", header.reason, "\n");
    }
  }
  Agreement agreement{
      .next_step = std::min(step + 1, kMaxStep), .error = nullptr, .last = all_last};
  std::string differences =
      differ ? find_differences(headers, group.rank_of(0), group.stride(), group.path().job_ranks)
             : "";
  if (differences.empty() && all_refused) {
    agreement.error = std::move(refusal);
  } else if (!differences.empty() || any_refused) {
    differences += refusals;
    differences.pop_back();
    agreement.error = std::make_exception_ptr(MismatchError(differences));
  }
  return agreement;
}

/// Echoes detect a rank that lies about its header, but unchecked `sketched` assumes that no rank
/// does. Ranks that disagree still echo, because some of them may run another algorithm and expect
/// echoes.
bool trusts_peers(const Header& own) {
  return own.algorithm == Algorithm::kSketched && own.integrity == Integrity::kNone;
}

bool has_summary(const Header& header) {
  return header.version == kVersion && header.has_summary != 0;
}

bool is_on_device(Subgroup& group) { return &group.transport().control() != &group.transport(); }

}  // namespace

HeaderExchange::HeaderExchange(Subgroup& group, Device& device, int row_length)
    : group_(group),
      device_(device),
      echoes_(group),
      headers_(static_cast<std::size_t>(group.size())),
      arriving_(headers_) {
  for (const auto [to, from] : group.peers()) {
    if (row_length == 1 || group.transport().control().reaches(group.rank_of(to))) continue;
    relay_.emplace(group, row_length);
    break;
  }
}

void HeaderExchange::post(const Header& own, const rules::SketchedView* summarized) {
  arriving_[group_.rank()] = own;
  if (relay_) return;
  if (!is_on_device(group_) && !trusts_peers(own)) echoes_.expect();
  arriving_[group_.rank()].has_summary = summarized != nullptr ? 1 : 0;
  summaries_ = {};
  posted_summaries_ = {};
  posted_headers_ =
      group_.post_early(Channel::kHeaders, group_.gathering(arriving_.data(), sizeof(Header)));
  if (summarized != nullptr) post_summary(summarized);
}

/// A posted message cannot be canceled, so a rank without a summary sends zeros to each rank whose
/// header has announced one. Summaries use the channel of digests, which is idle during a sum,
/// because their order among the payload of the bucket before would differ between ranks.
void HeaderExchange::post_summary(const rules::SketchedView* summarized) {
  constexpr std::size_t kBytes = rules::kSummaryValues * sizeof(float);
  summaries_ = {allocate_zeros(device_, kBytes * headers_.size()), kBytes, group_.size()};
  Transfers all = group_.gathering(summaries_.memory.get(), kBytes);
  if (summarized != nullptr) {
    device_.summarize(*summarized, summaries_.row_of(group_.rank()));
  } else {
    const auto expects_none = [&](const auto& transfer) {
      return !has_summary(headers_[transfer.peer]);
    };
    std::erase_if(all.out, expects_none);
    std::erase_if(all.in, expects_none);
  }
  posted_summaries_ = group_.post_early(Channel::kDigests, all);
}

void HeaderExchange::check_arrivals() const {
  for (int r = 0; r < group_.size(); ++r) {
    const std::string fault = find_fault(arriving_[r], group_.rank_of(r), group_.path().job_ranks);
    if (!fault.empty()) throw ProtocolError(group_.rank_of(r), fault);
    if (has_summary(arriving_[r]) && is_on_device(group_)) {
      throw ProtocolError(group_.rank_of(r), "a header with a summary, which no device sends");
    }
  }
}

Agreement HeaderExchange::agree(std::exception_ptr refusal) {
  group_.clear();
  if (relay_) {
    relay_->gather(arriving_);
    check_arrivals();
    headers_ = arriving_;
    return outcome_of(group_, headers_, echoes_.compare(headers_), std::move(refusal));
  }
  const Deadline deadline = group_.deadline();
  group_.are_due(posted_headers_);
  group_.wait_received(posted_headers_, deadline);
  check_arrivals();
  group_.wait_sent(posted_headers_, deadline);
  headers_ = arriving_;
  Agreement agreement = outcome_of(group_, headers_, echoes_.compare(headers_), std::move(refusal));
  const Header& own = headers_[group_.rank()];
  if (!trusts_peers(own) || agreement.error) {
    echoes_.post(headers_);
    // If payload follows, the echoes overlap with it. On a device they are settled first, because
    // enqueued work cannot be canceled.
    if (agreement.error || is_on_device(group_)) echoes_.settle();
  }
  // No honest rank sends a summary in such a call, so an announcement of one is ignored.
  const bool may_have_summary =
      trusts_peers(own) || (own.algorithm == Algorithm::kSketched && group_.path().sends_ahead);
  if (!may_have_summary && !agreement.error) return agreement;
  if (!summaries_.memory && std::any_of(headers_.begin(), headers_.end(), has_summary)) {
    post_summary(nullptr);
  }
  group_.are_due(posted_summaries_);
  group_.wait_for(posted_summaries_);
  if (!std::all_of(headers_.begin(), headers_.end(), has_summary)) summaries_ = {};
  return agreement;
}

}  // namespace byzccl::collective
