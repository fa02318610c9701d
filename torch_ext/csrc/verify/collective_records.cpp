// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/collective_records.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstddef>
#include <cstring>
#include <deque>
#include <iomanip>
#include <limits>
#include <numeric>
#include <tuple>
#include <utility>

#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::verify {
namespace {

constexpr std::size_t kBytesWithoutSums = offsetof(CollectiveRecord, peak);
static_assert(kBytesWithoutSums == 176 && sizeof(CollectiveRecord) == 440);

/// Each cell's residual, divided by its bound, is sub-Gaussian with variance 1. The sum of their
/// squares exceeds kCells + 2 sqrt(kCells t) + 2 t with a probability below exp(-t), here for t
/// = 30.
constexpr double kMostSquares = 120;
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
  if (bytes.size() != kBytesWithoutSums && bytes.size() != sizeof record) return std::nullopt;
  std::memcpy(&record, bytes.data(), bytes.size());
  const bool is_valid = record.collective <= Collective::kScatter && record.dtype >= c10::kByte &&
                        record.dtype < c10::ScalarType::Undefined && record.elements >= 0;
  return is_valid ? std::optional(record) : std::nullopt;
}

/// The records of one call, and what they show.
class MatchedCall {
 public:
  /// The job ranks must ascend.
  void add(int job_rank, const CollectiveRecord& record) {
    job_ranks_.push_back(job_rank);
    records_.push_back(record);
  }

  /// Counts the call, and returns it if it was wrong.
  std::optional<WrongCollective> judge(VerifiedCollectives& counts) {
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
    const std::string name = collective_name(collective, first().is_own != 0);
    const bool is_verified = unverified_.empty() || !error_.empty();
    (is_verified ? counts.verified[name] : counts.unverified[name + ": " + unverified_]) +=
        std::ssize(records_);
    if (!is_verified && tally_ != nullptr) counts.*tally_ += std::ssize(records_);
    return error_.empty() ? std::nullopt : std::optional(describe(name));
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

  void add_to(std::map<int, CollectiveRecords>& by_job_rank) const {
    for (std::size_t i = 0; i < records_.size(); ++i)
      by_job_rank[job_ranks_[i]].records.push_back(records_[i]);
  }

 private:
  using Digests = std::array<std::uint32_t, kCells>;

  const CollectiveRecord& first() const { return records_.front(); }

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
    const double count = std::ceil(static_cast<double>(first().elements) / kCells);
    // The first term holds for any order of the additions. The second is the sketches' own error.
    const double relative = std::expm1(std::log1p((n - 1) * unit) + roundings * std::log1p(unit)) +
                            (count + 4 * n) * 0x1p-52;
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
    if (squares <= kMostSquares) return;
    if (!error_.empty()) error_ += ", and ";
    error_ += std::isfinite(error) ? concat(std::setprecision(2), "the sum is off by about ", error,
                                            ", where its terms have a norm of ", scale)
                                   : "the sum is not finite, although its terms are";
  }

  WrongCollective describe(const std::string& name) const {
    WrongCollective wrong;
    wrong.name = name;
    wrong.group = describe_ranks(job_ranks_);
    wrong.dtype = c10::getDtypeNames(first().dtype).first;
    wrong.elements = first().elements;
    wrong.job_ranks = named_;
    wrong.job_ranks.resize(std::min(named_.size(), kMostNamedRanks));
    wrong.reason = concat("the ", name, " of ", wrong.dtype, "[", wrong.elements, "] among ",
                          wrong.group, " was wrong: ", error_);
    return wrong;
  }

  std::vector<int> job_ranks_;
  std::vector<CollectiveRecord> records_;
  std::vector<int> named_;
  std::string error_, unverified_;
  std::int64_t VerifiedCollectives::*tally_ = nullptr;  ///< It counts the reason in `unverified_`.
};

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
    if (is_own != 0 && weight == 0) continue;  // byzccl does not read that vector, even for NaN.
    const double norm = std::sqrt(input.cells[c].squares);
    residuals[c] += weight * input.cells[c].sum;
    norms[c] = scale * norm;
    peak = std::fmax(peak, std::max(1.0, scale) * norm);
  }
}

std::string CollectiveRecords::text(std::size_t most) const {
  // The categories take turns, and so do the kinds within each, so that thousands of other calls
  // leave room for the gradients' sum. The hashes make it another sample in each check.
  std::vector<std::size_t> order(records.size()), turns(records.size());
  std::iota(order.begin(), order.end(), 0);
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
    ++left_out[collective_name(record.collective, record.is_own != 0) + ": " + kNotInSample];
  }
  std::ranges::sort(order);

  FieldWriter out;
  out << left_out;
  for (const std::size_t i : order) {
    const std::size_t bytes = records[i].roundings < 0 ? kBytesWithoutSums : sizeof records[i];
    out << std::string_view(reinterpret_cast<const char*>(&records[i]), bytes);
  }
  return std::move(out.bytes);
}

CollectiveOutcome judge_collectives(const std::map<int, std::string_view>& texts,
                                    std::string* lone_calls) {
  CollectiveOutcome outcome;
  std::deque<MatchedCall> calls;  // in the order in which the ranks have made them
  std::map<std::pair<std::uint64_t, std::uint64_t>, MatchedCall*> by_key;
  for (const auto& [job_rank, text] : texts) {
    FieldReader in(text);
    in.add_to(outcome.counts.unverified);
    while (const std::optional<CollectiveRecord> record = parse_record(in.text())) {
      MatchedCall*& call = by_key[{record->kind, record->call}];
      if (call == nullptr) call = &calls.emplace_back();
      call->add(job_rank, *record);
    }
  }
  int errors = 0;
  std::map<int, CollectiveRecords> lone;
  for (MatchedCall& call : calls) {
    if (lone_calls != nullptr && !call.is_complete()) {
      call.add_to(lone);
      continue;
    }
    std::optional<WrongCollective> wrong = call.judge(outcome.counts);
    if (wrong && ++errors == 1) outcome.wrong = std::move(wrong);
  }
  if (errors > 1) {
    outcome.wrong->reason += concat("; ", errors, " of ", calls.size(), " collectives were wrong");
  }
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
      << (is_undecided ? 1 : 0);
  if (wrong) {
    out << wrong->name << wrong->group << wrong->dtype << wrong->reason << wrong->elements
        << wrong->sender.value_or(-1);
    for (const int rank : wrong->job_ranks) out << rank;
  }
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
  if (!in.has_more()) return outcome;
  WrongCollective& call = outcome.wrong.emplace();
  for (std::string* field : {&call.name, &call.group, &call.dtype, &call.reason})
    *field = in.text();
  call.elements = in.number();
  if (const auto sender = static_cast<int>(in.number()); sender >= 0) call.sender = sender;
  while (in.has_more()) call.job_ranks.push_back(static_cast<int>(in.number()));
  return outcome;
}

}  // namespace byzccl::torch::verify
