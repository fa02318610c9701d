// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/sum_checks.hpp"

#include <algorithm>
#include <byzccl/rules/sum_test.hpp>
#include <cstring>
#include <span>
#include <utility>

namespace byzccl::collective {
namespace {

using integrity::Digest;

/// A row has a digest, and then a summary.
std::size_t row_bytes_of(DType dtype) { return sizeof(Digest) + summary_bytes(dtype); }

/// The maximum number of buckets whose sketches are checked in one round of messages.
constexpr std::size_t kCheckedTogether = 16;

}  // namespace

SumChecks::SumChecks(Reduction& reduction, const RingSum& ring)
    : reduction_(reduction),
      ring_(ring),
      group_(reduction.tools_.vectors),
      device_(reduction.tools_.device),
      is_on_(group_.path().is_checked() && group_.size() > 1),
      sends_rows_(is_on_ && group_.path().overlaps_sums && !device_.enqueues() &&
                  reduction.call_.operation == Operation::kAllReduce) {}

void SumChecks::add(Sum sum) {
  if (is_on_) sums_.push_back(std::move(sum));
}

/// The columns of the result that this rank sketches. Across all ranks they partition the result.
rules::SketchedView SumChecks::own_result(const Sum& sum) const {
  const Bucket& bucket = sum.bucket;
  const Call& call = reduction_.call_;
  const Range held = wanted(call, rules::grid(bucket.d, group_.size()), group_.rank());
  const Range own = call.operation == Operation::kAllReduce
                        ? ring_shard(bucket.d, group_.size(), group_.rank())
                        : held;
  const auto* const x =
      static_cast<const std::byte*>(bucket.out) + (own.begin - held.begin) * size_of(bucket.dtype);
  return {x, own.size(), bucket.dtype, sum.seed, own.begin};
}

/// Returns the weight of each term, or nothing if the result is meant to be NaN.
std::vector<double> SumChecks::weights_of(const Sum& sum) const {
  Report decided;
  decided.d = sum.bucket.d;
  sum.weights.describe(reduction_.call_.rule, device_, decided);
  if (decided.failed || decided.nan_columns > 0) return {};
  if (sum.bucket.previous != nullptr) decided.weights.push_back(decided.previous_weight);
  return decided.weights;
}

/// It covers the weights, because a rank that has miscalculated its own would verify its own sum.
integrity::Digest SumChecks::digest_of(const Sum& sum) const {
  const Checks& checks = reduction_.checks_;
  const std::vector<double> weights = weights_of(sum);
  Digest digest = checks.digest(sum.bucket.out, sum.bucket.d * size_of(sum.bucket.dtype));
  digest = Checks::extend(digest, std::as_bytes(std::span(weights)));
  return Checks::extend(digest, std::as_bytes(std::span(checks.broadcasts())));
}

/// Rows use the channel of accounts, which is idle during a sum. On any other channel, their order
/// among the messages of this bucket and the next would differ between ranks.
void SumChecks::post_row() {
  if (!sends_rows_ || sums_.empty()) return;
  row_of_ = sums_.size() - 1;
  const Sum& sum = sums_.back();
  const Timed timed(reduction_.tools_.phases.distances, static_cast<int>(row_of_));
  const std::size_t row_bytes = row_bytes_of(sum.bucket.dtype);
  rows_.resize(row_bytes * group_.size());
  std::byte* const row = &rows_[row_bytes * group_.rank()];
  const Digest digest = digest_of(sum);
  std::memcpy(row, &digest, sizeof digest);
  device_.summarize(own_result(sum), row + sizeof digest);
  posted_rows_ = group_.post_early(Channel::kAccounts, group_.gathering(rows_.data(), row_bytes));
}

void SumChecks::await_rows() {
  if (!posted_rows_) return;
  const Timed timed(reduction_.tools_.phases.gather, static_cast<int>(row_of_));
  group_.are_due(*posted_rows_);
  group_.wait_for(*posted_rows_);
  posted_rows_.reset();
  if (verified_ < row_of_) return;
  const DType dtype = sums_[row_of_].bucket.dtype;
  const std::size_t row_bytes = row_bytes_of(dtype);
  for (std::size_t at = 0; at < rows_.size(); at += row_bytes) {
    if (std::memcmp(&rows_[at], rows_.data(), sizeof(Digest)) != 0) return;
  }
  if (find_fault(row_of_, &rows_[sizeof(Digest)], row_bytes).empty()) ++verified_;
}

std::size_t SumChecks::verified_by_any_rank() {
  if (!sends_rows_) return 0;
  post_row();
  await_rows();
  const Timed timed(reduction_.tools_.phases.gather);
  std::size_t most = 0;
  for (const Checks::Finding& count : reduction_.checks_.gather_findings({verified_})) {
    most = std::max<std::size_t>(most, count.lanes[0]);
  }
  if (verified_ < most) {
    group_.path().warn({"check-damaged",
                        concat("a link to rank ", group_.job_rank(),
                               " has altered the check of a sum, which other ranks have verified"),
                        {group_.job_rank()}});
  }
  return most;
}

void SumChecks::finish() {
  if (!is_on_) return;
  std::size_t next = verified_by_any_rank();
  // Without rows, the comparison runs even for no sum, because it covers all broadcasts too.
  if (sends_rows_ && next >= sums_.size()) return;
  compare_from(next);
  while (next < sums_.size()) next = check_sketches(next);
}

void SumChecks::compare_from(std::size_t first) {
  Comparison& comparison = reduction_.comparison_;
  const bool has_one_result = reduction_.call_.operation == Operation::kAllReduce;
  for (std::size_t i = first; has_one_result && i < sums_.size(); ++i) {
    const Bucket& bucket = sums_[i].bucket;
    const std::size_t size = size_of(bucket.dtype);
    if (group_.has_sum()) {  // NCCL does not say which rank completes a column.
      comparison.add(Held::kNobody, bucket.out, bucket.d * size, bucket.dtype);
      continue;
    }
    for (int owner = 0; owner < group_.size(); ++owner) {
      const Range columns = ring_.owned_by(bucket.d, owner);
      comparison.add(owner, static_cast<std::byte*>(bucket.out) + columns.begin * size,
                     columns.size() * size, bucket.dtype);
    }
  }
  comparison.run();
}

/// Checks the results of one or more buckets from `first` on, whose summaries are gathered
/// together. All ranks compare the same numbers, so they agree. Returns the index of the next one.
std::size_t SumChecks::check_sketches(std::size_t first) {
  const DType dtype = summary_dtype(sums_[first].bucket.dtype);
  std::vector<rules::SketchedView> own;
  for (std::size_t i = first; i < sums_.size() && own.size() < kCheckedTogether; ++i) {
    if (summary_dtype(sums_[i].bucket.dtype) != dtype) break;
    own.push_back(own_result(sums_[i]));
  }
  const std::size_t row_bytes = own.size() * summary_bytes(dtype);
  of_results_ = device_.allocate(row_bytes * group_.size());
  reduction_.share_summaries(own, of_results_.get(), static_cast<int>(first));
  const std::vector<std::byte> table =
      reduction_.reader_.read(of_results_.get(), row_bytes * group_.size());
  for (std::size_t i = 0; i < own.size(); ++i) {
    const std::string fault = find_fault(first + i, &table[i * summary_bytes(dtype)], row_bytes);
    if (fault.empty()) continue;
    std::vector<int> all(static_cast<std::size_t>(group_.size()));
    for (int rank = 0; rank < group_.size(); ++rank) all[rank] = group_.rank_of(rank);
    throw ContradictionError(std::move(all), fault);
  }
  return first + own.size();
}

/// Returns how the sketch of a result fails to match its terms, or an empty string.
/// @param pieces  the summary of each rank's own_result(), `stride` bytes apart
std::string SumChecks::find_fault(std::size_t index, const std::byte* pieces,
                                  std::size_t stride) const {
  const Sum& sum = sums_[index];
  const std::vector<double> weights = weights_of(sum);
  if (weights.empty()) return "";
  const std::size_t rows = weights.size();
  const std::size_t bytes = summary_bytes(sum.bucket.dtype);
  const std::vector<std::byte> table = reduction_.reader_.read(sum.terms.row_of(0), rows * bytes);

  const rules::SumShape shape{sum.bucket.d, sum.bucket.dtype, roundings_in_sum(group_.size())};
  rules::SumEvidence evidence{};
  for (std::size_t row = 0; row < rows; ++row) {
    rules::add_term(rules::Solo{}, shape, weights[row], &table[row * bytes], evidence);
  }
  for (int rank = 0; rank < group_.size(); ++rank) {
    const std::int64_t columns = ring_shard(shape.d, group_.size(), rank).size();
    rules::subtract_result(shape, columns, pieces + rank * stride, evidence);
  }
  const rules::SumVerdict verdict = rules::judge_sum(evidence);
  if (verdict.finding < ResultFinding::kWrong) return "";
  return concat("a rank or a link has altered the sum of add ", index, ": its sketch is off by ",
                verdict.error, ", and rounding explains ", verdict.limit);
}

}  // namespace byzccl::collective
