// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <string>
#include <utility>

#include "csrc/collective/differences.hpp"
#include "csrc/pipeline/decide.hpp"

namespace byzccl::collective {
namespace {

/// Evaluates headers that all ranks received identically.
/// @param differ  whether some header differs from this rank's
Agreement outcome_of(const Subgroup& among, const std::vector<Header>& headers, bool differ,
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
      refusals += concat("rank ", header.rank, " refused: ", header.reason, "\n");
    }
  }
  Agreement agreement{
      .next_step = std::min(step + 1, kMaxStep), .error = nullptr, .last = all_last};
  std::string differences =
      differ ? find_differences(headers, among.rank_of(0), among.stride()) : "";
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

bool is_on_device(Subgroup& among) { return &among.transport().control() != &among.transport(); }

}  // namespace

HeaderExchange::HeaderExchange(Subgroup& among, Device& device)
    : among_(among),
      device_(device),
      echoes_(among),
      headers_(static_cast<std::size_t>(among.size())),
      arriving_(headers_) {}

void HeaderExchange::post(const Header& own, const rules::SketchedView* summarized) {
  if (!is_on_device(among_) && !trusts_peers(own)) echoes_.expect();
  arriving_[among_.rank()] = own;
  arriving_[among_.rank()].has_summary = summarized != nullptr ? 1 : 0;
  summaries_ = {};
  summary_parcels_ = {};
  header_parcels_ =
      among_.post_early(Channel::kHeaders, among_.gathering(arriving_.data(), sizeof(Header)));
  if (summarized != nullptr) post_summary(summarized);
}

/// A posted message cannot be canceled, so a rank without a summary sends zeros to each rank whose
/// header has announced one. Summaries use the channel of digests, which is idle without integrity
/// checks, because their order among the payload of the bucket before would differ between ranks.
void HeaderExchange::post_summary(const rules::SketchedView* summarized) {
  constexpr std::size_t kBytes = rules::kSummaryValues * sizeof(float);
  summaries_ = {allocate_zeros(device_, kBytes * headers_.size()), kBytes, among_.size()};
  Transfers all = among_.gathering(summaries_.memory.get(), kBytes);
  if (summarized != nullptr) {
    device_.summarize(*summarized, summaries_.row_of(among_.rank()));
  } else {
    const auto expects_none = [&](const auto& parcel) {
      return !has_summary(headers_[parcel.peer]);
    };
    std::erase_if(all.out, expects_none);
    std::erase_if(all.in, expects_none);
  }
  summary_parcels_ = among_.post_early(Channel::kDigests, all);
}

Agreement HeaderExchange::agree(std::exception_ptr refusal) {
  among_.clear();
  const Deadline deadline = among_.deadline();
  among_.are_due(header_parcels_);
  among_.wait_received(header_parcels_, deadline);
  for (int r = 0; r < among_.size(); ++r) {
    const std::string fault = find_fault(arriving_[r], among_.rank_of(r));
    if (!fault.empty()) throw ProtocolError(among_.rank_of(r), fault);
    if (has_summary(arriving_[r]) && is_on_device(among_)) {
      throw ProtocolError(among_.rank_of(r), "a header with a summary, which no device sends");
    }
  }
  among_.wait_sent(header_parcels_, deadline);
  headers_ = arriving_;
  Agreement agreement = outcome_of(among_, headers_, echoes_.compare(headers_), std::move(refusal));
  const bool trusts = trusts_peers(headers_[among_.rank()]);
  if (!trusts || agreement.error) {
    echoes_.post(headers_);
    // If payload follows, the echoes overlap with it. On a device they are settled first, because
    // enqueued work cannot be canceled.
    if (agreement.error || is_on_device(among_)) echoes_.settle();
  }
  // No honest rank sends a summary in such a call, so an announcement of one is ignored.
  if (!trusts && !agreement.error) return agreement;
  if (!summaries_.memory && std::any_of(headers_.begin(), headers_.end(), has_summary)) {
    post_summary(nullptr);
  }
  among_.are_due(summary_parcels_);
  among_.wait_for(summary_parcels_);
  if (!std::all_of(headers_.begin(), headers_.end(), has_summary)) summaries_ = {};
  return agreement;
}

}  // namespace byzccl::collective
