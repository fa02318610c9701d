// SPDX-License-Identifier: MIT
// How the ranks reach one verdict on the results of an exchange, for host and device.
//
//   1. Each rank writes a record: its digests, and its part of the evidence on each sum.
//   2. The records of all ranks are added up.
//   3. Each rank judges the total.
//
// The link that has damaged a result also carries the records. So a record travels as three copies,
// of which two must agree in every value. result_checker.hpp has the reasons.

#pragma once

#include <byzccl/rules/budget.hpp>
#include <byzccl/rules/share.hpp>
#include <byzccl/rules/sum_test.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::rules {

/// What a rank has put into a sum. The pointers refer to the device's memory.
struct OwnTerm {
  const Share* share = nullptr;  ///< null if the result is no weighted sum of sketched vectors
  const Share* share_in_voter = nullptr;  ///< null without voters
  const void* summary = nullptr;
  const void* previous = nullptr;  ///< the summary of the previous output that it has added, if any
  /// If the summaries have traveled in a sum, all ranks may hold the same damaged copy of one, and
  /// only its owner can tell. These values of that copy must equal those at `summary`.
  const float* returned = nullptr;
  int returned_values = 0;
};

/// Memory that a rank reads for its record: the result of a bucket, or a part of the decision.
struct CheckedBlock {
  const void* data = nullptr;
  std::size_t bytes = 0;  ///< So many must be identical on the ranks. It is an even number.

  // These are read only if the block has evidence.
  SketchedView piece = {};  ///< Over all ranks, the pieces partition the result.
  SumShape shape = {};
  OwnTerm term = {};
};

/// The beginning of ResultCheck::verdict.
struct ResultVerdict {
  ResultFinding finding;
  std::int32_t discards;
};

/// One rank's check of one exchange. Of its CheckedBlocks, the first `results` are results, and the
/// first `sums` have evidence.
struct ResultCheck {
  static constexpr int kCopies = 3;
  static constexpr int kEvidenceValues = sizeof(SumEvidence) / sizeof(double);
  /// Unused values between the copies, so that one damaged cache line cannot touch two of them.
  static constexpr int kPadding = 16;

  int rank = 0;
  int ranks = 1;
  int parts = 1;  ///< Ranks that are so far apart have the same result.
  int results = 0;
  int sums = 0;
  bool enforces = true;
  bool discards_non_finite = false;
  bool fails_if_harmful = false;  ///< whether a harmful result becomes NaN and an error, not zeros
  /// [kCopies + 1, record_values()] the copies of the record, and then the values that they agree
  /// on
  double* records = nullptr;
  ResultVerdict* verdict = nullptr;  ///< verdict_bytes(), which the report reads
  BudgetState* budget = nullptr;     ///< may be null
  /// Only the ranks of one subgroup make the same decision. Rank r is in the subgroup
  /// r / ranks_per_vector % subgroups.
  int subgroups = 1;
  int ranks_per_vector = 1;

  // A record has a token, each rank's digest of its results, the same of its decision, and the
  // evidence.
  BYZCCL_HD int first_evidence() const { return 1 + 2 * ranks; }
  BYZCCL_HD int used_values() const { return first_evidence() + sums * kEvidenceValues; }
  BYZCCL_HD int record_values() const { return used_values() + kPadding; }
  BYZCCL_HD double* record(int copy) const {
    return records + std::int64_t{copy} * record_values();
  }
  BYZCCL_HD SumEvidence& evidence(int copy, int sum) const {
    return reinterpret_cast<SumEvidence*>(record(copy) + first_evidence())[sum];
  }

  /// Whether the verdict, once it is written, fails the call.
  BYZCCL_HD bool fails() const {
    return fails_if_harmful && enforces && verdict->finding >= ResultFinding::kHarmful;
  }

  // The verdict is followed by that on each sum, and by each rank's digest of its results.
  BYZCCL_HD SumVerdict* sum_verdicts() const { return reinterpret_cast<SumVerdict*>(verdict + 1); }
  BYZCCL_HD double* digests() const { return reinterpret_cast<double*>(sum_verdicts() + sums); }
  std::size_t verdict_bytes() const {
    return sizeof(ResultVerdict) + sums * sizeof(SumVerdict) + ranks * sizeof(double);
  }
};

/// A new number for each check, which shows that a sum has arrived. Tokens have 36 bits, so those
/// of all ranks add up exactly in any order.
BYZCCL_HD inline double check_token(std::uint64_t number) {
  return static_cast<double>(1 + (draw(0, number) >> 28));
}

/// The scratch memory with which a team finds the largest of many small numbers.
struct LaneMaxima {
  static constexpr int kLanes = 256;
  int of_lane[kLanes];
  int of_all;
};

/// Returns the largest of 0 and value_of(i) for i < count, on all threads.
template <class Team, class ValueOf>
BYZCCL_HD int largest_of(Team team, LaneMaxima& maxima, int count, ValueOf value_of) {
  const int lanes = count < LaneMaxima::kLanes ? count : LaneMaxima::kLanes;
  team.for_each(lanes, [&](int lane) {
    int most = 0;
    for (int i = lane; i < count; i += lanes) {
      const auto value = static_cast<int>(value_of(i));
      most = value > most ? value : most;
    }
    maxima.of_lane[lane] = most;
  });
  team.once([&] {
    int most = 0;
    for (int i = 0; i < lanes; ++i) most = maxima.of_lane[i] > most ? maxima.of_lane[i] : most;
    maxima.of_all = most;
  });
  return maxima.of_all;
}

template <class Team>
BYZCCL_HD void add_own_term(Team team, const CheckedBlock& block, SumEvidence& evidence,
                            LaneMaxima& maxima) {
  const OwnTerm& term = block.term;
  // A sum with zeros may change the sign of a zero or the bits of a NaN, and may flush a subnormal.
  const int altered = largest_of(team, maxima, term.returned_values, [&](int i) {
    const float sent = static_cast<const float*>(term.summary)[i];
    if (!is_finite(sent)) return is_finite(term.returned[i]);
    return !(std::fabs(sent - term.returned[i]) <= 0x1p-126F);
  });
  team.once([&] { evidence.altered = altered; });
  if (term.share == nullptr || term.share->outcome.failure != Failure::kNone) {
    return team.once([&] { evidence.terms = kInfinity; });
  }
  const double in_voter = term.share_in_voter != nullptr ? term.share_in_voter->weights[0] : 1;
  add_term(team, block.shape, term.share->weights[0] * in_voter, term.summary, evidence);
  if (term.previous == nullptr) return;
  add_term(team, block.shape, term.share->outcome.previous_weight, term.previous, evidence);
}

/// Completes the first copy of the record, which has the evidence, and writes the other copies.
/// @param digests  [blocks] a digest of each CheckedBlock
template <class Team>
BYZCCL_HD void complete_record(Team team, const ResultCheck& check, double token,
                               const std::uint64_t* digests, int blocks) {
  // A digest of 52 bits is added only to zeros, so it arrives unchanged.
  const auto digest_of = [&](int first, int end) {
    std::uint64_t digest = 0;
    for (int i = first; i < end; ++i) digest += draw(digests[i], static_cast<std::uint64_t>(i));
    return static_cast<double>(digest >> 12);
  };
  team.for_each(check.record_values(), [&](int i) {
    double value = i >= check.first_evidence() && i < check.used_values() ? check.records[i] : 0;
    if (i == 0) value = token;
    if (i == 1 + check.rank) value = digest_of(0, check.results);
    if (i == 1 + check.ranks + check.rank) value = digest_of(check.results, blocks);
    for (int copy = 0; copy < ResultCheck::kCopies; ++copy) check.record(copy)[i] = value;
  });
}

/// How much value i of two intact copies may differ, because NCCL adds each in another order.
BYZCCL_HD inline double copy_tolerance(const ResultCheck& check, int copy, int i) {
  if (i < check.first_evidence()) return 0;
  const SumEvidence& sum =
      check.evidence(copy, (i - check.first_evidence()) / ResultCheck::kEvidenceValues);
  const double scale =
      std::fabs(check.record(copy)[i]) + std::fabs(sum.terms) + exact_sqrt(std::fabs(sum.squares));
  return 0x1p-30 * scale + 0x1p-4 * std::fabs(sum.limit);
}

/// Takes value i from the two closest copies that have the right token. Returns whether they agree.
BYZCCL_HD inline bool agree_on_value(const ResultCheck& check, double token, int i) {
  int best = -1;
  double least = kInfinity;
  for (int copy = 0; copy < ResultCheck::kCopies; ++copy) {
    const double* const a = check.record(copy);
    const double* const b = check.record((copy + 1) % ResultCheck::kCopies);
    const double gap = is_finite(a[i]) || is_finite(b[i]) ? std::fabs(a[i] - b[i]) : 0;
    if (a[0] != token || b[0] != token || !(gap < least)) continue;
    best = copy;
    least = gap;
  }
  if (best < 0) return false;
  check.record(ResultCheck::kCopies)[i] = check.record(best)[i];
  return least == 0 || !(least > copy_tolerance(check, best, i) +
                                     copy_tolerance(check, (best + 1) % ResultCheck::kCopies, i));
}

/// Writes the verdict from the sum of all ranks' records. Returns false if that sum is too damaged,
/// so that this rank cannot know what the others do.
/// @param token  the sum of all ranks' tokens
template <class Team>
BYZCCL_HD bool judge_records(Team team, const ResultCheck& check, double token,
                             LaneMaxima& maxima) {
  using Finding = ResultFinding;
  const auto is_lost = [&](int i) { return !agree_on_value(check, token, i); };
  if (largest_of(team, maxima, check.used_values(), is_lost) != 0) {
    team.once([&] { *check.verdict = {Finding::kNotChecked, 0}; });
    return false;
  }
  const double* const results = check.record(ResultCheck::kCopies) + 1;
  const double* const decisions = results + check.ranks;
  const auto finding =
      static_cast<Finding>(largest_of(team, maxima, check.ranks + check.sums, [&](int i) {
        if (const int sum = i - check.ranks; sum >= 0) {
          check.sum_verdicts()[sum] = judge_sum(check.evidence(ResultCheck::kCopies, sum));
          return check.sum_verdicts()[sum].finding;
        }
        check.digests()[i] = results[i];
        const int first = i / check.ranks_per_vector % check.subgroups * check.ranks_per_vector;
        if (decisions[i] != decisions[first]) return Finding::kDecisionsDiffer;
        if (results[i] != results[i % check.parts]) return Finding::kResultsDiffer;
        return check.sums > 0 ? Finding::kCorrect : Finding::kIdentical;
      }));
  team.once([&] {
    bool discards = finding >= Finding::kHarmful;
    for (int sum = 0; check.discards_non_finite && sum < check.sums; ++sum) {
      discards = discards || check.sum_verdicts()[sum].finding == Finding::kNotFinite;
    }
    *check.verdict = {finding, discards && check.enforces};
  });
  if (finding != Finding::kDecisionsDiffer || check.budget == nullptr) return true;
  // The ranks have charged different amounts. Their budgets restart, so that they decide alike.
  auto* const budget = reinterpret_cast<std::uint8_t*>(check.budget);
  team.for_each(static_cast<int>(sizeof(BudgetState)), [&](int i) { budget[i] = 0; });
  return true;
}

}  // namespace byzccl::rules
