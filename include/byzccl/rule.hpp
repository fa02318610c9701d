// SPDX-License-Identifier: MIT
// Robust aggregation rules: their parameters, their text form and their execution plans.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rules/team.hpp>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>

namespace byzccl {

/// The maximum number of vectors in one aggregation, one per voter.
inline constexpr int kMaxVectors = 256;

/// Identifies a rule by its index in the list of rules/all.hpp, which also provides the value as
/// `kind_of<rules::Krum>`. The enumerators are in the order of that list.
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

/// A transformation of the vectors that precedes a rule, with its parameters as written.
struct PreAggregation {
  PreAggregationKind kind = PreAggregationKind::kNnm;
  std::optional<std::int64_t> s = std::nullopt;     ///< vectors per bucket
  std::optional<std::int64_t> seed = std::nullopt;  ///< seed of bucketing's permutation
  std::optional<double> tau = std::nullopt;         ///< the norm to which clip scales down
  std::optional<std::int64_t> f = std::nullopt;     ///< Byzantine rows tolerated

  bool operator==(const PreAggregation&) const = default;
};

/// The pre-aggregations of one rule, or of pre_aggregate(). They run in the order of the members.
struct PreAggregations {
  std::optional<PreAggregation> bucketing = std::nullopt;
  std::optional<PreAggregation> scaling = std::nullopt;  ///< clip or arc
  std::optional<PreAggregation> nnm = std::nullopt;

  /// Parses one or more pre-aggregations, such as `arc+nnm(f=2)`, in the grammar of Rule::parse.
  /// @throws InvalidArgument
  static PreAggregations parse(std::string_view text);

  bool operator==(const PreAggregations&) const = default;
};

/// The canonical text: parse(to_text(before)) == before.
std::string to_text(const PreAggregations& before);

/// A rule with its parameters as written; omitted parameters stay empty.
struct Rule {
  RuleKind kind{};                                        ///< mean by default
  std::optional<std::int64_t> f = std::nullopt;           ///< Byzantine vectors tolerated
  std::optional<std::int64_t> m = std::nullopt;           ///< vectors averaged
  std::optional<std::int64_t> neighbors = std::nullopt;   ///< neighbours in a Krum score (q)
  std::optional<std::int64_t> iterations = std::nullopt;  ///< for iterative rules
  std::optional<double> threshold = std::nullopt;         ///< outlier reach, in units of M
  std::optional<double> tau = std::nullopt;               ///< radius of centered_clipping
  PreAggregations before = {};
  std::optional<std::int64_t> centered = std::nullopt;  ///< 1: the centered form of clipped_mean

  /// Parses text such as `krum(f=2)` or `bucketing(s=2)+nnm+krum(f=2)`, of at most 400 characters.
  /// Spaces between tokens are ignored.
  /// @throws InvalidArgument with the valid names or the violated bound
  static Rule parse(std::string_view text);

  bool operator==(const Rule&) const = default;
};

/// The canonical text: parse(to_text(rule)) == rule.
std::string to_text(const Rule& rule);

/// A pointer to an optional member of Owner. It is an alias because nvcc rewrites the plain
/// declaration with parentheses that the host compiler warns about.
template <class Owner, class T>
using PlaceOf = std::optional<T> Owner::*;

/// One parameter of an Owner: a Rule or a PreAggregation.
template <class Owner>
struct ParameterInfo {
  std::string_view name;
  std::string_view meaning;                        ///< a short human-readable description
  std::string_view bound;                          ///< as text, such as "1 <= m <= n - f"
  PlaceOf<Owner, std::int64_t> integer = nullptr;  ///< the member, if it is an integer; else null
  PlaceOf<Owner, double> real = nullptr;           ///< the member, if it is a real number
  double least = 0;                                ///< the lower end of the bound
  bool above = false;                              ///< the lower end is exclusive
  std::string_view fallback = {};  ///< the default, such as "n - f - 2"; empty: required

  constexpr bool required() const { return fallback.empty(); }
  constexpr bool is_given(const Owner& owner) const {
    return integer ? (owner.*integer).has_value() : (owner.*real).has_value();
  }
};

/// A lower bound on n: n >= per_f f + extra. Rules that enumerate all sets of n - f vectors also
/// bound the number of sets, and rules whose work is exponential in f also bound f.
struct Bound {
  std::string_view text;
  int per_f;
  int extra;
  std::int64_t most_sets = 0;  ///< upper bound on C(n, f); 0: no bound
  std::int64_t most_f = kMaxVectors;
};

/// The description of a rule, defined in the rule's header. `byzccl.rules()`, the command line and
/// the Python classes show it.
struct RuleInfo {
  std::string_view name;
  Bound bound;                                           ///< on n
  std::string_view advice;                               ///< one line: when to use it
  std::string_view summary;                              ///< one sentence: the result
  std::string_view details;                              ///< ties, exceptions, and the source
  std::span<const ParameterInfo<Rule>> parameters = {};  ///< in printing order
  std::string_view alias = {};                           ///< another accepted name
  bool needs_previous = false;  ///< the result depends on the previous output
  bool needs_own = false;       ///< the result depends on whose vector is the caller's own
  RuleKind kind = {};           ///< set by rule_table()
};

/// The description of a pre-aggregation. A rule has at most one pre-aggregation for each `place`.
struct PreAggregationInfo {
  PreAggregationKind kind;
  std::string_view name;
  Bound bound;               ///< on n
  std::string_view advice;   ///< one line: what it does
  std::string_view summary;  ///< one sentence: the result
  std::string_view details;  ///< exceptions, and the source
  std::span<const ParameterInfo<PreAggregation>> parameters;
  PlaceOf<PreAggregations, PreAggregation> place;
};

/// Every rule, in the order of rules/all.hpp.
std::span<const RuleInfo> rule_table();
/// Every pre-aggregation, in the order in which they run.
std::span<const PreAggregationInfo> pre_aggregation_table();

/// The entry of rule_table() for `kind`.
const RuleInfo& row_of(RuleKind kind);

/// The last stage of a rule, which computes the output (see Plan).
enum class Combiner : std::uint8_t {
  kWeightedSum,  ///< W has one row: the mean or the weighted sum of the selected vectors
  kColumns,      ///< each column is sorted and a window of it averaged
};

/// Which values of a sorted column v a coordinate-wise rule averages.
enum class WindowKind : std::uint8_t {
  kMedian,              ///< the middle value, or 0.5 a + 0.5 b of the two middle ones
  kTrimmed,             ///< v[f .. rows - 1 - f]
  kNearestMedian,       ///< the `keep` values nearest to the median
  kNearestUpperMedian,  ///< the `keep` means nearest to v[rows / 2]; ties allow for rounding
  kNearestTrimmed,      ///< the `keep` values nearest to the mean of v[f .. rows - 1 - f]
  kMajority,            ///< 1 or -1, the sign that more than half of the values have, or 0
};

struct Window {
  WindowKind kind = WindowKind::kMedian;
  int rows = 0;  ///< values per column
  int f = 0;     ///< a column with more than f non-finite values gives NaN
  int keep = 0;  ///< values kept by the kNearest windows; at least 1
};

/// Every rule runs in three stages, and the library knows a rule only by this description of them:
///
///     x [n, d]  --distances-->  D [n, n]  --selector-->  W [rows, n]  --combiner-->  out [d]
///
/// D holds squared distances and W holds weights. A "line" is a row of D. A pre-aggregation changes
/// the vectors between which D is measured (bucketing, clip, arc) or D itself (nnm); W then holds
/// the net weights of the vectors.
///
/// A Plan is plain data with every default resolved, so that it can be passed to kernels by value.
struct Plan {
  RuleKind kind{};
  int ranks = 1;  ///< number of input vectors
  int n = 1;      ///< rows that the rule sees: the vectors, or their buckets
  int f = 0;
  int own = -1;        ///< index of the caller's own vector; set after plan()
  int q = 0;           ///< neighbours of a Krum score
  int m = 0;           ///< vectors averaged, where the rule fixes their number; else 0
  int iterations = 0;  ///< for geometric_median and centered_clipping
  double threshold = 0;
  double pull = 0;               ///< tau of centered_clipping
  bool needs_distances = false;  ///< if false, the first stage is skipped and D is not read
  int lines = 0;  ///< rows of D: n, plus one for the norms, the previous output or the centre
  bool needs_previous = false;  ///< line n of D: distances to the previous output
  bool needs_centre = false;    ///< line n of D: distances to the centre given by `window`
  int bucket = 0;               ///< vectors per bucket; 0: no bucketing
  std::int64_t seed = 0;        ///< seed of bucketing
  /// The number of earlier exchanges, so that each one draws new buckets. It is set after plan().
  std::int64_t step = 0;
  bool needs_norms = false;  ///< clip or arc: the norms are needed before the distances
  double tau = 0;            ///< the norm to which clip scales down; 0: arc
  int longest = 0;           ///< rows that arc scales down
  int nnm_f = -1;            ///< f of nnm; -1: no nnm
  bool needs_own = false;    ///< the result depends on whose vector is `own`
  int rows = 0;  ///< maximum rows of W; 0: no selector, the combiner reads the raw vectors

  /// Whether line n of D has the squared norms.
  BYZCCL_HD bool has_norm_line() const { return lines > n && !needs_previous && !needs_centre; }

  BYZCCL_HD bool has_pre_aggregations() const { return bucket > 0 || needs_norms || nnm_f >= 0; }

  Combiner combiner = Combiner::kWeightedSum;
  Window window;  ///< only for kColumns and the centre

  /// The rule's error bound holds for any range of columns, so it may decide per bucket.
  bool separable = false;
  bool scales_outliers = false;     ///< W need not add up to 1, because outliers are scaled down
  bool pulls_outliers = false;      ///< outliers are pulled toward the mean of the other rows
  bool keeps_finite_row = false;    ///< if only one of two rows is finite, it is the result
  bool has_wide_distances = false;  ///< distances that overflow float32 are measured in float64

  /// If it is set, kernels read the step from this device memory, and `step` is not used. Each
  /// replay of a CUDA graph then draws new buckets.
  const std::int64_t* device_step = nullptr;
};

/// Returns the plan of `rule` for n vectors.
/// @throws InvalidArgument if n is not in [1, kMaxVectors] or violates the bound of the rule or of
///         a pre-aggregation. The message has the bound and the numbers: "krum needs n >= 2 f + 3,
///         got n = 6, f = 2". After bucketing, n is the number of buckets, and both counts are
///         given.
Plan plan(const Rule& rule, int n);

/// Returns the plan of pre-aggregations without a rule. They produce plan.n rows, and W holds the
/// net weights of each row that is not absent. An omitted f defaults to floor((n - 1) / 2), where n
/// is the number of that pre-aggregation's inputs.
/// @throws InvalidArgument if n is not in [1, kMaxVectors], there is no pre-aggregation, or a bound
///         is violated; the messages are those of the other overload
Plan plan(const PreAggregations& before, int n);

}  // namespace byzccl
