// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/sum_checks.hpp"

#include <algorithm>
#include <byzccl/rules/sketch.hpp>
#include <cmath>
#include <cstring>
#include <limits>
#include <span>
#include <utility>

namespace byzccl::collective {
namespace {

using integrity::Digest;

/// A row has a digest, and then a summary.
std::size_t row_bytes_of(DType dtype) { return sizeof(Digest) + summary_bytes(dtype); }

/// The maximum number of buckets whose sketches are checked in one round of messages.
constexpr std::size_t kCheckedTogether = 16;

/// One rounding to a dtype changes a number by at most `relative` times itself, or by `absolute`.
struct Rounding {
  double relative;
  double absolute;
};

Rounding rounding_of(DType dtype) {
  switch (dtype) {
    case DType::kFloat16:
      return {0x1p-11, 0x1p-25};
    case DType::kBFloat16:
      return {0x1p-8, 0x1p-134};
    case DType::kFloat64:
      return {0x1p-53, std::numeric_limits<double>::denorm_min()};
    case DType::kFloat32:
      break;
  }
  return {0x1p-24, 0x1p-150};
}

/// The values are scaled, so that their squares neither overflow nor underflow.
double norm_of(std::span<const double> values) {
  double scale = std::numeric_limits<double>::min();
  for (const double value : values) scale = std::max(scale, std::fabs(value));
  double squares = 0;
  for (const double value : values) squares += (value / scale) * (value / scale);
  return scale * std::sqrt(squares);
}

/// Reads the summaries of vectors of one dtype, which lie `stride` bytes apart in host memory.
class Summaries {
 public:
  Summaries(std::span<const std::byte> bytes, DType dtype, std::size_t stride)
      : bytes_(bytes), dtype_(summary_dtype(dtype)), stride_(stride) {}

  double at(std::size_t row, int value) const {
    return dtype_ == DType::kFloat64 ? read<double>(row, value)
                                     : static_cast<double>(read<float>(row, value));
  }

  /// Adds `weight` times the sketch in `row` to `sum` [rules::kSketchValues].
  void add_to(std::span<double> sum, std::size_t row, double weight) const {
    for (int i = 0; i < rules::kSketchValues; ++i) sum[i] += weight * at(row, i);
  }

  /// Returns the sum of the first `rows` sketches.
  std::vector<double> total(int rows) const {
    std::vector<double> sum(rules::kSketchValues);
    for (int row = 0; row < rows; ++row) add_to(sum, static_cast<std::size_t>(row), 1);
    return sum;
  }

 private:
  template <class C>
  C read(std::size_t row, int index) const {
    C value;
    std::memcpy(&value, &bytes_[row * stride_ + index * sizeof(C)], sizeof(C));
    return value;
  }

  const std::span<const std::byte> bytes_;
  const DType dtype_;
  const std::size_t stride_;
};

/// A column is rounded twice by each rank at most, and a value of a sketch once for each row. The
/// random signs make the errors of the rows add up as a random walk. The factors leave room for
/// the error of the sketch itself.
double allowed_error(const Bucket& bucket, int ranks, double size) {
  const Rounding ring = rounding_of(bucket.dtype);
  const Rounding sketch = rounding_of(summary_dtype(bucket.dtype));
  const auto d = static_cast<double>(bucket.d);
  const double of_ring = (ranks + 2) * (ring.relative * size + ring.absolute * std::sqrt(d));
  const double of_sketches = sketch.relative * size * std::sqrt(d / rules::kSketchValues + 1);
  return 2 * of_ring + 8 * of_sketches;
}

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
  const auto summaries = std::span(rows_).subspan(sizeof(Digest));
  const Summaries shards(summaries, dtype, row_bytes);
  if (find_fault(row_of_, shards.total(group_.size())).empty()) ++verified_;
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
    group_.path().warn(concat("a link to rank ", group_.rank_of(group_.rank()),
                              " has altered the check of a sum, which other ranks have verified"));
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
    const auto column = std::span(table).subspan(i * summary_bytes(dtype));
    const Summaries shards(column, dtype, row_bytes);
    const std::string fault = find_fault(first + i, shards.total(group_.size()));
    if (fault.empty()) continue;
    std::vector<int> all(static_cast<std::size_t>(group_.size()));
    for (int rank = 0; rank < group_.size(); ++rank) all[rank] = group_.rank_of(rank);
    throw ContradictionError(std::move(all), fault);
  }
  return first + own.size();
}

/// Returns how the sketch of a result fails to match its terms, or an empty string.
std::string SumChecks::find_fault(std::size_t index, std::vector<double> sketch) const {
  const Sum& sum = sums_[index];
  const std::vector<double> weights = weights_of(sum);
  if (weights.empty()) return "";
  const std::size_t rows = weights.size();
  const std::size_t bytes = summary_bytes(sum.bucket.dtype);
  const std::vector<std::byte> table = reduction_.reader_.read(sum.terms.row_of(0), rows * bytes);
  const Summaries terms(table, sum.bucket.dtype, bytes);

  double size = 0;  // It bounds the norm of every partial sum.
  for (std::size_t row = 0; row < rows; ++row) {
    if (weights[row] == 0) continue;
    terms.add_to(sketch, row, -weights[row]);
    std::vector<double> term(rules::kSketchValues);
    terms.add_to(term, row, 1);
    // The exact norm is 0 if the squares underflow.
    size += weights[row] * std::max(norm_of(term), terms.at(row, rules::kNormAt));
  }
  if (!std::isfinite(size)) return "";  // The plain mean propagates non-finite values.
  const double error = norm_of(sketch);
  const double allowed = allowed_error(sum.bucket, group_.size(), size);
  if (error <= allowed) return "";
  return concat("a rank or a link has altered the sum of add ", index, ": its sketch is off by ",
                error, ", and rounding explains ", allowed);
}

}  // namespace byzccl::collective
