// SPDX-License-Identifier: MIT
// A fingerprint cuts a vector into 16 cells. Each has a checksum of the elements and their
// positions, their sum with random signs in float64, and their norm. The checksums and sums of a
// vector's pieces add up to the vector's. The keys follow from the call's number in its group, so
// they are new in each check, and a checksum misses a change with a probability of 2^-32.
//
// Checksums identify the ranks that have received wrong data, which any rank or link of the group
// may have caused. The test of a sum identifies no rank. With the unit roundoff u, its limit is
// this:
//
// 1. Each of the n - 1 additions errs by at most u times its result, and by no more than its
//    smaller operand. So in any order, an element's error is at most (n - 1) u times the sum of its
//    terms' magnitudes. One term of 1 followed by terms of u nearly reaches that bound.
// 2. Each term is rounded k times before, so g = (1 + (n - 1) u) (1 + u)^k - 1. k is 0 for SUM, 2
//    for AVG, PREMUL_SUM and byzccl's sums, and 4 with voters.
// 3. The norm of a cell's errors is then at most g times the sum of the terms' norms in that cell.
//    Small terms are added for underflow and for the fingerprint's own rounding.
// 4. The signs do not depend on the data, which gives kMostSquares. An error that is spread over
//    the vector therefore passes if its norm is below about 3 g times the sum of the terms' norms.
//
// The sum of noisy gradients is far smaller than the sum of their norms, so from about 32 ranks on,
// even a bfloat16 result of zeros is within that limit. 16-bit sums therefore have a second,
// statistical limit in each cell:
//
//   u (2 sqrt((n + 2) Q) + (n + 2) (R + 2 M) / 3)
//
// Q is the sum of the terms' squared norms, M the largest of those norms, and R the result's norm
// plus the residual. This limit is no proof, so it must give only a warning and never a verdict.
//
// A rank posts one folded record for each category of calls, as if their vectors were one.
// Checksums lose nothing by that, but the limits of k similar sums are sqrt(k) times those of one,
// and more for a call with much smaller values. Without the single records, one call that is not
// finite leaves the sums of its category unverified, and one that some ranks lack leaves all its
// calls so.

#include "torch_ext/csrc/verify/collective_records.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstddef>
#include <cstring>
#include <iomanip>
#include <limits>
#include <numeric>
#include <tuple>
#include <utility>

#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::verify {
namespace {

constexpr std::size_t kCommonBytes = offsetof(CollectiveRecord, peak);
constexpr std::size_t kBytesOfCopy = kCommonBytes + sizeof(CollectiveRecord::sent);
constexpr std::size_t kBytesOfSum = offsetof(CollectiveRecord, sent);
static_assert(kBytesOfCopy == 184 && kBytesOfSum == 448);

/// Each cell's residual, divided by its bound, is sub-Gaussian with variance 1. The sum of their
/// squares exceeds kCells + 2 sqrt(kCells t) + 2 t with a probability below exp(-t), here for t
/// = 30.
constexpr double kMostSquares = 120;
/// The same sum under the statistical limit. Beyond the first number, folded calls are compared one
/// by one. The second is 1.5 times the limit in each cell.
constexpr double kUnusualSquares = 1, kImprobableSquares = 36;
/// The records of single calls are fetched from so many ranks, unless only they can decide.
constexpr std::size_t kMostUnfoldedRanks = 256;
/// Among so few ranks, a 16-bit sum has a useful limit, which the rounding of a larger sum in its
/// category could exceed. So such a job compares them one by one.
constexpr std::size_t kFewRanks = 8;
constexpr std::size_t kMostNamedRanks = 64, kMostShownRanges = 8;
/// A group shares so many records with the other groups, which is less than 1 MiB.
constexpr std::size_t kMostSharedRecords = 2048;

struct NumberFormat {
  double unit;       ///< the relative error of one operation
  double underflow;  ///< its absolute error, if the result is subnormal or flushed to zero
  double largest;
};

NumberFormat format_of(c10::ScalarType dtype) {
  if (dtype == c10::kHalf) return {0x1p-11, 0x1p-25, 65504};
  if (dtype == c10::kBFloat16) return {0x1p-8, 0x1p-126, 0x1p127};
  if (dtype == c10::kFloat) return {0x1p-24, 0x1p-126, 0x1p127};
  if (dtype == c10::kDouble) return {0x1p-53, 0x1p-500, 0x1p500};  // The squares must fit too.
  return {0, 0, std::ldexp(1, 8 * static_cast<int>(c10::elementSize(dtype)) - 1) - 1};
}

std::optional<CollectiveRecord> parse_record(std::string_view bytes) {
  CollectiveRecord record;
  if (bytes.size() != kBytesOfCopy && bytes.size() != kBytesOfSum) return std::nullopt;
  const bool is_sum = bytes.size() == kBytesOfSum;
  bytes.copy(reinterpret_cast<char*>(&record), is_sum ? kBytesOfSum : kCommonBytes);
  if (!is_sum) std::memcpy(record.sent.data(), &bytes[kCommonBytes], sizeof record.sent);
  const bool is_valid = record.collective <= Collective::kScatter && record.dtype >= c10::kByte &&
                        record.dtype < c10::ScalarType::Undefined && record.elements >= 0 &&
                        record.calls > 0;
  return is_valid ? std::optional(record) : std::nullopt;
}

std::string bytes_of_record(const CollectiveRecord& record) {
  std::string bytes(reinterpret_cast<const char*>(&record), sizeof record);
  return record.roundings < 0 ? bytes.erase(kCommonBytes, kBytesOfSum - kCommonBytes)
                              : bytes.erase(kBytesOfSum);
}

CollectiveRecords parse_records(std::string_view text) {
  CollectiveRecords all;
  FieldReader in(text);
  in.add_to(all.unverified);
  while (const auto record = parse_record(in.text())) all.records.push_back(*record);
  return all;
}

/// The records of a rank that agree in this are folded into one.
std::pair<std::uint64_t, std::int8_t> fold_of(const CollectiveRecord& record) {
  return {record.category, record.roundings};
}

std::string name_outside_sample(const CollectiveRecord& record) {
  return collective_name(record.collective, record.is_own != 0) + ": " + kNotInSample;
}

/// The records of one call, or of the same folded calls, by job rank.
using CallRecords = std::map<int, CollectiveRecord>;
using CallsByKey = std::map<std::pair<std::uint64_t, std::uint64_t>, CallRecords>;

void match_record(int job_rank, const CollectiveRecord& record, CallsByKey& calls) {
  const auto [known, is_new] = calls[{record.kind, record.call}].emplace(job_rank, record);
  if (!is_new) known->second.rank = -1;  // Two calls with one number cannot be told apart.
}

/// What such records show.
class MatchedCall {
 public:
  explicit MatchedCall(const CallRecords& by_job_rank) {
    records_.reserve(by_job_rank.size());
    for (const auto& [job_rank, record] : by_job_rank) {
      job_ranks_.push_back(job_rank);
      records_.push_back(record);
    }
    const Collective collective = first().collective;
    if (!is_complete()) {
      unverified_ = "not all ranks of its group have reported it";
    } else if (reduces(collective)) {
      compare_decisions();
      if (collective == Collective::kAllReduce && error_.empty()) compare_results();
      compare_sums();
    } else {
      compare_copies();
    }
  }

  bool is_wrong() const { return !error_.empty(); }
  bool is_improbable() const {
    return !is_wrong() && unverified_.empty() && statistical_squares_ > kImprobableSquares;
  }
  /// Whether the single calls may show more than their folded records do.
  bool is_unusual() const {
    return is_wrong() || statistical_squares_ > kUnusualSquares || !is_complete() ||
           tally_ == &VerifiedCollectives::not_finite;
  }
  /// Only these sums need the statistical limit. The other dtypes' worst case is small.
  bool has_16_bits() const {
    return first().dtype == c10::kBFloat16 || first().dtype == c10::kHalf;
  }
  std::int64_t calls() const { return first().calls; }
  /// Sorts calls in the order in which the ranks have made them.
  std::pair<int, int> order() const { return {job_ranks_.front(), first().position}; }

  void count(VerifiedCollectives& counts) const {
    const bool is_verified = unverified_.empty() || is_wrong();
    const std::int64_t all = std::ssize(records_) * calls();
    (is_verified ? counts.verified[name()] : counts.unverified[name() + ": " + unverified_]) += all;
    if (!is_verified && tally_ != nullptr) counts.*tally_ += all;
  }

  WrongCollective describe() const {
    WrongCollective wrong;
    wrong.name = name();
    wrong.group = describe_ranks(job_ranks_);
    wrong.dtype = c10::getDtypeNames(first().dtype).first;
    wrong.elements = first().elements;
    wrong.job_ranks = named_;
    wrong.job_ranks.resize(std::min(named_.size(), kMostNamedRanks));
    wrong.reason = concat(
        calls() == 1 ? concat("the ", name(), " of ")
                     : concat("at least one of ", calls(), " calls of ", name(), " with up to "),
        wrong.dtype, "[", wrong.elements, "] among ", wrong.group,
        is_wrong() ? " was wrong: " + error_ : " was probably wrong: " + doubt_);
    return wrong;
  }

  bool is_complete() const {
    std::vector<bool> seen(records_.size());
    for (const CollectiveRecord& each : records_) {
      if (each.size != std::ssize(seen) || each.rank < 0 || each.rank >= each.size) return false;
      if (seen[each.rank]) return false;
      seen[each.rank] = true;
    }
    return true;
  }

 private:
  using Digests = std::array<std::uint32_t, kCells>;

  const CollectiveRecord& first() const { return records_.front(); }
  std::string name() const { return collective_name(first().collective, first().is_own != 0); }

  Digests sum_of(Digests CollectiveRecord::*digests) const {
    Digests sum{};
    for (const CollectiveRecord& each : records_) {
      std::ranges::transform(sum, each.*digests, sum.begin(), std::plus());
    }
    return sum;
  }

  /// Names the ranks for which `differs` holds, unless those are all.
  template <class Differs>
  void name_ranks(const Differs& differs) {
    for (std::size_t i = 0; i < records_.size(); ++i) {
      if (differs(records_[i])) named_.push_back(job_ranks_[i]);
    }
    if (named_.size() == records_.size()) named_.clear();
  }

  /// Returns whether the ranks differ in this member. If most agree, it names the others.
  template <class T>
  bool name_minority(T CollectiveRecord::*member) {
    std::map<T, std::size_t> votes;
    for (const CollectiveRecord& each : records_) ++votes[each.*member];
    name_ranks([&](const auto& each) { return 2 * votes[each.*member] <= records_.size(); });
    return votes.size() > 1;
  }

  /// Says in how much of the result some rank lacks the `expected` digests; empty if none does.
  std::string extent(const Digests& expected) const {
    int cells = 0;
    for (int c = 0; c < kCells; ++c) {
      cells += std::ranges::any_of(records_, [&](auto& r) { return r.received[c] != expected[c]; });
    }
    return cells == 0 ? "" : concat(" in ", cells, " of the result's ", kCells, " parts");
  }

  std::string named_or(const char* otherwise) const {
    return named_.empty() ? otherwise : describe_ranks(named_);
  }

  void compare_decisions() {
    if (!name_minority(&CollectiveRecord::decision)) return;
    error_ = named_or("some ranks") + " chose other weights than the rest";
  }

  void compare_results() {
    if (!name_minority(&CollectiveRecord::received)) return;
    error_ = named_or("some ranks") + " got other values than the rest" + extent(first().received);
  }

  void compare_copies() {
    const Digests sent = sum_of(&CollectiveRecord::sent);
    if (!has_receivers(first().collective)) {
      name_ranks([&](const auto& each) { return each.received != sent; });
      const std::string where = extent(sent);
      if (!where.empty())
        error_ = named_or("all ranks") + " got other values than were sent" + where;
    } else if (const Digests received = sum_of(&CollectiveRecord::received); received != sent) {
      if (first().size <= kCells) {
        name_ranks([&](const auto& each) { return received[each.rank] != sent[each.rank]; });
      }
      error_ = named_or("its ranks") + " got other values than were sent";
    }
  }

  void compare_sums() {
    double peak = 0;
    for (const CollectiveRecord& each : records_) {
      if (each.roundings < 0) unverified_ = "it is no sum, so only its results were compared";
      peak += each.peak;
    }
    if (!unverified_.empty()) {
      if (first().collective == Collective::kAllReduce) tally_ = &VerifiedCollectives::in_part;
      return;
    }
    const auto [unit, underflow, largest] = format_of(first().dtype);
    const double n = first().size, roundings = first().roundings;
    const double count = first().calls * std::ceil(static_cast<double>(first().elements) / kCells);
    const double sketch_error = (count + 4 * n) * 0x1p-52;
    // This holds for any order of the additions.
    const double relative =
        std::expm1(std::log1p((n - 1) * unit) + roundings * std::log1p(unit)) + sketch_error;
    const double absolute = n * (2 + roundings) * underflow * std::sqrt(count);
    const bool may_overflow = !(peak * (1 + relative) < largest);

    double squares = 0, error = 0, scale = 0;
    for (int c = 0; c < kCells; ++c) {
      double residual = 0, norm = 0;
      for (const CollectiveRecord& each : records_) {
        residual += each.residuals[c];
        norm += each.norms[c];
      }
      if (!std::isfinite(norm) || (may_overflow && (unit == 0 || !std::isfinite(residual)))) {
        unverified_ = "it has values that are not finite, or may have overflowed";
        tally_ = &VerifiedCollectives::not_finite;
        continue;
      }
      if (residual != 0) squares += std::pow(residual / (relative * norm + absolute), 2);
      error = std::hypot(error, residual);
      scale = std::hypot(scale, norm);
    }
    if (squares <= kMostSquares) {
      if (unverified_.empty()) apply_statistical_limit(unit, sketch_error, absolute);
      return;
    }
    if (!error_.empty()) error_ += ", and ";
    error_ += std::isfinite(error) ? concat(std::setprecision(2), "the sum is off by about ", error,
                                            ", where its terms have a norm of ", scale)
                                   : "the sum is not finite, although its terms are";
  }

  /// Noise rounds like a random walk. What the terms share may round in one direction, and so may
  /// the terms that a much larger one absorbs.
  void apply_statistical_limit(double unit, double sketch_error, double absolute) {
    const double steps = first().size + 2.0;
    double squares = 0, error = 0, sum = 0, limit = 0, cells = 0;
    for (int c = 0; c < kCells; ++c) {
      double residual = 0, norms = 0, of_terms = 0, of_result = 0, largest = 0;
      for (const CollectiveRecord& each : records_) {
        residual += each.residuals[c];
        norms += each.norms[c];
        of_terms += each.norms[c] * each.norms[c];
        of_result += double{each.result_norms[c]} * each.result_norms[c];
        largest = std::max(largest, each.norms[c]);
      }
      if (norms == 0) continue;
      const double true_sum = std::sqrt(of_result) + std::abs(residual);  // at most about this
      const double own =
          unit * (2 * std::sqrt(steps * of_terms) + steps * (true_sum + 2 * largest) / 3);
      squares += std::pow(residual / (own + sketch_error * norms + absolute), 2);
      error = std::hypot(error, residual);
      sum = std::hypot(sum, true_sum);
      limit = std::hypot(limit, own);
      ++cells;
    }
    limit *= std::sqrt(kImprobableSquares / std::max(1.0, cells));
    if (has_16_bits() && limit > sum) {
      unverified_ = kWithinRounding;
      tally_ = &VerifiedCollectives::in_part;
    }
    statistical_squares_ = squares;
    if (!is_improbable()) return;
    doubt_ = concat(std::setprecision(2), "the sum is off by about ", error,
                    ", where rounding usually explains less than ", limit);
  }

  std::vector<int> job_ranks_;
  std::vector<CollectiveRecord> records_;
  std::vector<int> named_;
  std::string error_, doubt_, unverified_;
  double statistical_squares_ = 0;
  std::int64_t VerifiedCollectives::*tally_ = nullptr;  ///< It counts the reason in `unverified_`.
};

/// The calls of one check that are wrong, or probably so.
struct FoundCalls {
  std::map<std::pair<int, int>, WrongCollective> wrong, improbable;  ///< by MatchedCall::order()

  void add(const MatchedCall& call) {
    if (call.is_wrong()) wrong.emplace(call.order(), call.describe());
    if (call.is_improbable() && call.has_16_bits())
      improbable.emplace(call.order(), call.describe());
  }

  /// Fills in what `outcome` lacks.
  void report(CollectiveOutcome& outcome) const {
    if (!outcome.wrong && !wrong.empty()) outcome.wrong = wrong.begin()->second;
    if (!outcome.improbable && !improbable.empty()) outcome.improbable = improbable.begin()->second;
  }
};

/// Replaces unusual folded records by those of the single calls. These are a sample, which may lack
/// the wrong call, so it returns what the replaced records have shown.
FoundCalls unfold_unusual(CallsByKey& calls, const FetchDetails& fetch, std::size_t job_size,
                          bool shares, VerifiedCollectives& counts) {
  // Groups of one size must share the same form of the calls between them.
  const bool keeps_incomplete = shares && job_size > kMostUnfoldedRanks;
  FoundCalls found;
  std::map<int, std::vector<CollectiveRecord>> unfolded;  // by job rank
  std::erase_if(calls, [&](const auto& each) {
    const CallRecords& records = each.second;
    if (records.begin()->second.calls == 1) return false;
    const MatchedCall call(records);
    const bool is_sum = records.begin()->second.roundings >= 0;
    const bool is_due =
        call.is_unusual() || (job_size <= kFewRanks && is_sum && call.has_16_bits());
    if (!is_due || (keeps_incomplete && !call.is_complete())) return false;
    std::size_t ranks = unfolded.size();
    for (const auto& [job_rank, record] : records) ranks += unfolded.contains(job_rank) ? 0 : 1;
    if (ranks > kMostUnfoldedRanks && !call.is_improbable()) return false;
    for (const auto& [job_rank, record] : records) unfolded[job_rank].push_back(record);
    found.add(call);
    return true;
  });
  for (const auto& [job_rank, folds] : unfolded) {
    const CollectiveRecords single = parse_records(fetch(job_rank).value_or(""));
    for (const CollectiveRecord& folded : folds) {
      std::int64_t left_out = folded.calls;
      for (const CollectiveRecord& each : single.records) {
        if (fold_of(each) != fold_of(folded)) continue;
        match_record(job_rank, each, calls);
        --left_out;
      }
      if (left_out > 0) counts.unverified[name_outside_sample(folded)] += left_out;
    }
  }
  return found;
}

std::string text_of_wrong(const std::optional<WrongCollective>& wrong) {
  if (!wrong) return "";
  FieldWriter out;
  out << wrong->name << wrong->group << wrong->dtype << wrong->reason << wrong->elements
      << wrong->sender.value_or(-1);
  for (const int rank : wrong->job_ranks) out << rank;
  return std::move(out.bytes);
}

std::optional<WrongCollective> parse_wrong(std::string_view text) {
  if (text.empty()) return std::nullopt;
  FieldReader in(text);
  WrongCollective call;
  for (std::string* field : {&call.name, &call.group, &call.dtype, &call.reason})
    *field = in.text();
  call.elements = in.number();
  if (const auto sender = static_cast<int>(in.number()); sender >= 0) call.sender = sender;
  while (in.has_more()) call.job_ranks.push_back(static_cast<int>(in.number()));
  return call;
}

}  // namespace

std::string describe_ranks(const std::vector<int>& ranks) {
  std::string text = ranks.size() == 1 ? "rank " : "ranks ";
  for (std::size_t i = 0, shown = 0; i < ranks.size(); ++i, ++shown) {
    if (shown == kMostShownRanges) return concat(text, " and ", ranks.size() - i, " more");
    const int first = ranks[i];
    while (i + 1 < ranks.size() && ranks[i + 1] == ranks[i] + 1) ++i;
    text += concat(shown > 0 ? ", " : "", first, ranks[i] > first ? concat("-", ranks[i]) : "");
  }
  return text;
}

std::string collective_name(Collective collective, bool is_own) {
  constexpr std::array kNames{"all_reduce", "reduce_scatter", "reduce",  "all_gather", "broadcast",
                              "all_to_all", "gather",         "scatter", "send"};
  return concat(is_own ? "byzccl." : "", kNames.at(static_cast<std::size_t>(collective)));
}

void CollectiveRecord::measure(const verification::Fingerprint& input, double weight,
                               const verification::Fingerprint& result) {
  const double copies = collective == Collective::kAllReduce ? size : 1;
  // A weight that is subnormal in the dtype has an absolute error.
  const NumberFormat format = format_of(dtype);
  const double scale = std::abs(weight) + (roundings > 0 ? format.underflow / format.unit : 0);
  for (int c = 0; c < kCells; ++c) {
    sent[c] = static_cast<std::uint32_t>(input.cells[c].digest);
    received[c] = static_cast<std::uint32_t>(result.cells[c].digest);
    residuals[c] = -result.cells[c].sum / copies;
    result_norms[c] =
        static_cast<float>(std::fmin(std::sqrt(result.cells[c].squares / copies), 0x1p127));
    if (is_own != 0 && weight == 0) continue;  // byzccl does not read that vector, even for NaN.
    const double norm = std::sqrt(input.cells[c].squares);
    residuals[c] += weight * input.cells[c].sum;
    norms[c] = scale * norm;
    peak = std::fmax(peak, std::max(1.0, scale) * norm);
  }
}

void CollectiveRecord::fold(const CollectiveRecord& other) {
  kind += other.kind;
  call += other.call;
  calls += other.calls;
  decision += other.decision;
  elements = std::max(elements, other.elements);
  peak = std::fmax(peak, other.peak);
  for (int c = 0; c < kCells; ++c) {
    sent[c] += other.sent[c];
    received[c] += other.received[c];
    residuals[c] += other.residuals[c];
    norms[c] = std::hypot(norms[c], other.norms[c]);
    result_norms[c] = std::hypot(result_norms[c], other.result_norms[c]);
  }
}

CollectiveRecords CollectiveRecords::folded() const {
  CollectiveRecords out{{}, unverified};
  std::map<decltype(fold_of({})), std::size_t> places;
  for (const CollectiveRecord& each : records) {
    const auto [place, is_new] = places.emplace(fold_of(each), out.records.size());
    is_new ? out.records.push_back(each) : out.records[place->second].fold(each);
  }
  return out;
}

std::string CollectiveRecords::text(std::size_t most) const {
  // The categories take turns, and so do the kinds within each, so that thousands of other calls
  // leave room for the gradients' sum. The hashes make it another sample in each check.
  std::vector<std::size_t> order(records.size()), turns(records.size());
  std::ranges::iota(order, 0);
  std::ranges::sort(order, {}, [&](std::size_t i) { return records[i].call ^ records[i].kind; });
  for (const bool by_kind : {true, false}) {
    std::map<std::pair<std::uint64_t, std::uint64_t>, std::size_t> seen;
    for (const std::size_t i : order)
      turns[i] = seen[{records[i].category, by_kind ? records[i].kind : 0}]++;
    std::ranges::stable_sort(order, {}, [&](std::size_t i) { return turns[i]; });
  }
  VerifiedOperators::Calls left_out = unverified;
  for (; order.size() > most; order.pop_back()) {
    const CollectiveRecord& record = records[order.back()];
    left_out[name_outside_sample(record)] += record.calls;
  }
  std::ranges::sort(order);

  FieldWriter out;
  out << left_out;
  for (const std::size_t i : order) out << bytes_of_record(records[i]);
  return std::move(out.bytes);
}

CollectiveOutcome judge_collectives(const std::map<int, std::string_view>& texts,
                                    const FetchDetails& fetch, std::string* lone_calls) {
  CollectiveOutcome outcome;
  CallsByKey calls;
  for (const auto& [job_rank, text] : texts) {
    const CollectiveRecords own = parse_records(text);
    for (const auto& [name, count] : own.unverified) outcome.counts.unverified[name] += count;
    for (const CollectiveRecord& each : own.records) match_record(job_rank, each, calls);
  }
  FoundCalls found, in_folded;
  if (fetch)
    in_folded = unfold_unusual(calls, fetch, texts.size(), lone_calls != nullptr, outcome.counts);
  std::int64_t all = 0;
  std::map<int, CollectiveRecords> lone;
  for (const auto& [key, records] : calls) {
    const MatchedCall call(records);
    all += call.calls();
    if (lone_calls != nullptr && !call.is_complete()) {
      for (const auto& [job_rank, record] : records) lone[job_rank].records.push_back(record);
      continue;
    }
    call.count(outcome.counts);
    found.add(call);
  }
  found.report(outcome);
  in_folded.report(outcome);
  if (found.wrong.size() > 1)
    outcome.wrong->reason +=
        concat("; ", found.wrong.size(), " of ", all, " collectives were wrong");
  if (lone_calls == nullptr) return outcome;
  for (const auto& [job_rank, own] : lone) {
    const std::size_t most = std::max<std::size_t>(1, kMostSharedRecords / texts.size());
    *lone_calls += (FieldWriter() << job_rank << own.text(most)).bytes;
  }
  return outcome;
}

CollectiveOutcome judge_shared_collectives(std::string_view lone_calls) {
  std::map<int, std::string_view> texts;
  for (FieldReader in(lone_calls); in.has_more();) {
    const auto job_rank = static_cast<int>(in.count());
    texts.emplace(job_rank, in.text());
  }
  return judge_collectives(texts);
}

std::string CollectiveOutcome::text() const {
  FieldWriter out;
  out << counts.verified << counts.unverified << counts.in_part << counts.not_finite
      << (is_undecided ? 1 : 0) << text_of_wrong(wrong) << text_of_wrong(improbable);
  return std::move(out.bytes);
}

CollectiveOutcome CollectiveOutcome::parse(std::string_view text) {
  CollectiveOutcome outcome;
  FieldReader in(text);
  in.add_to(outcome.counts.verified);
  in.add_to(outcome.counts.unverified);
  outcome.counts.in_part = in.count();
  outcome.counts.not_finite = in.count();
  outcome.is_undecided = in.number() != 0;
  outcome.wrong = parse_wrong(in.text());
  outcome.improbable = parse_wrong(in.text());
  return outcome;
}

}  // namespace byzccl::torch::verify
