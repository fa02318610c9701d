// SPDX-License-Identifier: MIT
// A robust rule, its text form, and what it needs from the rest of the library.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rules/team.hpp>
#include <cfloat>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>

namespace byzccl {

/// Most vectors of one aggregation, one per rank.
inline constexpr int kMaxVectors = 256;

/// Which rule: its place in the list of rules/all.hpp, which gives it as `kind_of<rules::Krum>`.
/// The enumerators are in the order of that list.
enum class RuleKind : std::uint8_t {
  kMean,
  kKrum,
  kMultiKrum,
  kMda,
  kBulyan,
  kMultiBulyan,
  kGeometricMedian,
  kMedoid,
  kAksel,
  kCge,
  kMonna,
  kSmea,
  kCaf,
  kFaba,
  kCenteredClipping,
  kGuardedMean,
  kMedian,
  kTrimmedMean,
  kMeamed,
  kPhocas,
  kSignMajority,
  kClippedMean,
};

enum class PreAggregationKind : std::uint8_t { kBucketing, kClip, kArc, kNnm };

/// A change that is made to the vectors before a rule, with its parameters as they were written.
struct PreAggregation {
  PreAggregationKind kind = PreAggregationKind::kNnm;
  std::optional<std::int64_t> s = std::nullopt;     ///< vectors of a bucket
  std::optional<std::int64_t> seed = std::nullopt;  ///< of the buckets' permutation
  std::optional<double> tau = std::nullopt;         ///< largest norm that clip leaves
  std::optional<std::int64_t> f = std::nullopt;     ///< Byzantine rows tolerated

  bool operator==(const PreAggregation&) const = default;
};

/// All that is done before one rule, or by pre_aggregate(); in the order of the members.
struct PreAggregations {
  std::optional<PreAggregation> bucketing = std::nullopt;
  std::optional<PreAggregation> scaling = std::nullopt;  ///< clip or arc
  std::optional<PreAggregation> nnm = std::nullopt;

  /// Reads `arc+nnm(f=2)`, as Rule::parse reads what stands before a rule; at least one.
  /// @throws InvalidArgument
  static PreAggregations parse(std::string_view text);

  bool operator==(const PreAggregations&) const = default;
};

/// The canonical text: parse(to_text(before)) == before.
std::string to_text(const PreAggregations& before);

/// A rule with its parameters as they were written: parameters that were left out stay out.
struct Rule {
  RuleKind kind{};                                        ///< mean, unless it is given
  std::optional<std::int64_t> f = std::nullopt;           ///< Byzantine vectors tolerated
  std::optional<std::int64_t> m = std::nullopt;           ///< vectors averaged
  std::optional<std::int64_t> neighbors = std::nullopt;   ///< q of Krum's scores
  std::optional<std::int64_t> iterations = std::nullopt;  ///< of an iterative rule
  std::optional<double> threshold = std::nullopt;         ///< of an outlier's reach, in units of M
  std::optional<double> tau = std::nullopt;               ///< longest pull of centered_clipping
  PreAggregations before = {};

  /// Reads `krum(f=2)` or `bucketing(s=2)+nnm+krum(f=2)`; spaces between tokens are ignored.
  /// At most 400 characters. @throws InvalidArgument with what is known or which bound broke.
  static Rule parse(std::string_view text);

  bool operator==(const Rule&) const = default;
};

/// The canonical text: parse(to_text(rule)) == rule.
std::string to_text(const Rule& rule);

/// Where an Owner has a T. By a name, since nvcc writes such a declaration anew, with parentheses
/// that the host compiler warns of.
template <class Owner, class T>
using PlaceOf = std::optional<T> Owner::*;

/// One parameter of an Owner: a Rule or a PreAggregation.
template <class Owner>
struct ParameterInfo {
  std::string_view name;
  std::string_view meaning;  ///< in a few words, for people
  std::string_view bound;    ///< in words and letters, such as "1 <= m <= n - f"
  PlaceOf<Owner, std::int64_t> integer = nullptr;  ///< where an integer lies; else null
  PlaceOf<Owner, double> real = nullptr;           ///< where any other number lies
  double least = 0;                                ///< the lower end of the bound
  bool above = false;                              ///< the lower end itself is out of bounds
  std::string_view fallback = {};  ///< what holds if it is left out, such as "n - f - 2"

  constexpr bool required() const { return fallback.empty(); }
  constexpr bool is_given(const Owner& owner) const {
    return integer ? (owner.*integer).has_value() : (owner.*real).has_value();
  }
};

/// A lower bound on n: n >= per_f f + extra. Where all sets of n - f vectors are walked, also a
/// bound on their number; where work grows as a power of f, one on f.
struct Bound {
  std::string_view text;
  int per_f;
  int extra;
  std::int64_t most_sets = 0;  ///< C(n, f) is at most this; 0: whatever
  std::int64_t most_f = kMaxVectors;

  constexpr operator std::string_view() const { return text; }  ///< for programs of 0.1.0
};

/// A rule's description in its header: `byzccl.rules()`, the command line and Python's classes show
/// it.
struct RuleInfo {
  std::string_view name;
  Bound bound;                                           ///< on n
  std::string_view advice;                               ///< one line: when to use it
  std::string_view summary;                              ///< one sentence: what comes out
  std::string_view details;                              ///< ties, exceptions, and the source
  std::span<const ParameterInfo<Rule>> parameters = {};  ///< in the order in which they are printed
  std::string_view alias = {};                           ///< another name that is read
  bool needs_previous = false;  ///< the result depends on the previous output
  bool needs_own = false;       ///< the result depends on whose vector is the caller's own
  RuleKind kind = {};           ///< the table fills it in
};

/// One pre-aggregation. Of those with the same place a rule has at most one.
struct PreAggregationInfo {
  PreAggregationKind kind;
  std::string_view name;
  Bound bound;               ///< on n
  std::string_view advice;   ///< one line: what it does
  std::string_view summary;  ///< one sentence: what comes out
  std::string_view details;  ///< exceptions, and the source
  std::span<const ParameterInfo<PreAggregation>> parameters;
  PlaceOf<PreAggregations, PreAggregation> place;
};

/// Every rule, in the order of rules/all.hpp.
std::span<const RuleInfo> rule_table();
/// Every pre-aggregation, in the order in which they come.
std::span<const PreAggregationInfo> pre_aggregation_table();

/// The row of that kind.
const RuleInfo& row_of(RuleKind kind);

/// The last step.
enum class Combiner : std::uint8_t {
  kWeightedSum,  ///< one row of W: sum of the selected vectors, or each times its weight
  kColumns,      ///< each column is sorted and a window of it averaged
};

/// Where the window of a sorted column lies.
enum class WindowKind : std::uint8_t {
  kMedian,              ///< the middle value, or 0.5 a + 0.5 b of the two middle ones
  kTrimmed,             ///< v[f .. rows - 1 - f]
  kNearestMedian,       ///< the `keep` values nearest to the median
  kNearestUpperMedian,  ///< the `keep` means nearest to v[rows / 2], ties but for rounding
  kNearestTrimmed,      ///< the `keep` values nearest to the mean of v[f .. rows - 1 - f]
  kMajority,            ///< 1 or -1, the sign that more than half of the values have, or 0
};

struct Window {
  WindowKind kind = WindowKind::kMedian;
  int rows = 0;  ///< values of a column
  int f = 0;     ///< a column of which more than f values are not finite gives NaN
  int keep = 0;  ///< of the nearest windows; at least 1
};

/// Every rule is three steps, and the library knows a rule only by this description of them:
///
///     x [n, d]  --distances-->  D [n, n]  --selector-->  W [rows, n]  --combiner-->  out [d]
///
/// A pre-aggregation changes what D is taken between (bucketing, clip, arc) or D itself (nnm); W
/// then has the net weights of the vectors.
///
/// Plain data with every default resolved: it is passed to kernels by value.
struct Plan {
  RuleKind kind{};
  int ranks = 1;  ///< vectors that come in
  int n = 1;      ///< rows that D and the rule have: the vectors, or their buckets
  int f = 0;
  int own = -1;        ///< the caller's own vector, where the rule needs it; set by who knows it
  int q = 0;           ///< neighbours of a Krum score
  int m = 0;           ///< vectors averaged, where the rule fixes their number; else 0
  int iterations = 0;  ///< of geometric_median and centered_clipping
  double threshold = 0;
  double pull = 0;               ///< tau of centered_clipping
  bool needs_distances = false;  ///< false: the first step is skipped and D is not read
  int lines = 0;  ///< of D: n, and one more for the norms, the previous output or the centre
  bool needs_previous = false;  ///< line n of D is that of the previous output v
  bool needs_centre = false;    ///< it is that of `window` over each column of the vectors
  int bucket = 0;               ///< vectors of a bucket; 0: no bucketing
  std::int64_t seed = 0;        ///< of the buckets
  std::int64_t step = 0;  ///< exchanges before this one: no two have the same buckets; set by who
                          ///< knows it
  bool needs_norms = false;  ///< clip or arc: the norms are needed before the distances
  double tau = 0;            ///< largest norm of clip; 0: arc
  int longest = 0;           ///< rows that arc scales down
  int nnm_f = -1;            ///< f of nnm; -1: no nnm
  bool needs_own = false;    ///< the result depends on whose vector is `own`
  int rows = 0;  ///< most rows W can have; 0: no selector, the combiner takes the vectors as sent

  /// Whether line n of D has the squared norms.
  BYZCCL_HD bool has_norm_line() const { return lines > n && !needs_previous && !needs_centre; }

  BYZCCL_HD bool has_pre_aggregations() const { return bucket > 0 || needs_norms || nnm_f >= 0; }

  Combiner combiner = Combiner::kWeightedSum;
  Window window;  ///< only for kColumns and the centre

  /// The rule's error bound holds for any range of columns, so it may decide for each add.
  bool separable = false;
  bool scales_outliers = false;  ///< W need not add up to 1, because outliers are scaled down

  // For programs of 0.1.0.
  bool has_steps() const { return has_pre_aggregations(); }
  /// A distance above this counts as infinite in a reach, in every dtype but float64.
  static constexpr double infinite_above = static_cast<double>(FLT_MAX) / 8;
};

/// Describes `rule` for n vectors.
/// @throws InvalidArgument if n is not in [1, kMaxVectors] or breaks the rule's own bound, with
///         the bound and the numbers: "krum needs n >= 2 f + 3, got n = 6, f = 2". The same for a
///         pre-aggregation's bound. Behind bucketing n is the number of buckets, and both counts
///         are given.
Plan plan(const Rule& rule, int n);

/// Describes pre-aggregations alone: plan.n rows come out, and W has the net weights of each that
/// is there. An f that is left out is floor((n - 1) / 2) of the n that the pre-aggregation is
/// given.
/// @throws InvalidArgument if n is not in [1, kMaxVectors], there is no pre-aggregation, or a bound
///         is broken, in the words of the other plan()
Plan plan(const PreAggregations& before, int n);

}  // namespace byzccl
