// SPDX-License-Identifier: MIT
// Adversaries for experiments: functions that compute what a Byzantine rank sends.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace byzccl {

/// mu and sigma are the coordinate-wise mean and standard deviation (divided by h, not h - 1) of
/// the h honest vectors. Non-finite values propagate through them. `own` is honest vector number
/// (rank mod h): what the rank would send if it were honest.
///
/// Random values come from SplitMix64, used as a counter. mix(z) is the first output of the
/// generator started at z. With key = mix(rank ^ mix(step)), gaussian draws from the generator
/// started at key, and attacks with a seed from the one started at mix(seed ^ key). "Output k"
/// below is the k-th output of that generator.
enum class AttackKind : std::uint8_t {
  /// `own`: the rank behaves honestly.
  kNone,
  /// -scale mu; `scale` defaults to 1.
  kSignFlip,
  /// mu - z sigma, which hides in the noise between the honest vectors. If not given, z solves
  /// Phi(z) = (n - f - s) / (n - f), s = floor(n / 2 + 1) - f, where Phi is the standard normal
  /// CDF. Baruch, Baruch, Goldberg, "A Little Is Enough", NeurIPS 2019.
  kAlie,
  /// -scale mu; `scale` defaults to 2. Its name in text is `ipm`. It aims to make the inner product
  /// of the aggregate with mu negative. Xie, Koyejo, Gupta, "Fall of Empires", UAI 2019.
  kInnerProduct,
  /// mu + gamma p, where p is `perturbation` and gamma is the largest value that keeps the vector
  /// as close to every honest vector as the two most distant honest vectors are to each other:
  ///   max_i ||mu + gamma p - x_i|| <= max_ij ||x_i - x_j||.
  /// Shejwalkar, Houmansadr, "Manipulating the Byzantine", NDSS 2021, section IV. gamma is found by
  /// the bisection of their algorithm 1, which here starts from a bound on gamma and runs to full
  /// precision; theirs starts at a constant that suits their models. gamma is 0 if p is zero or a
  /// squared distance is not finite.
  kMinMax,
  /// Like kMinMax, and from the same paper, but bounds the sum of the squared distances:
  ///   sum_i ||mu + gamma p - x_i||^2 <= max_i sum_j ||x_i - x_j||^2.
  kMinSum,
  /// mu - z sigma, like alie, with the z in [0, 512) for which f copies move the rule's output
  /// farthest from mu. The search, described at craft(), evaluates the rule. This is ByzFL's
  /// OptimalALittleIsEnough; Shejwalkar and Houmansadr (see kMinMax) also tailor a factor to the
  /// rule.
  kOptimalAlie,
  /// -scale mu, like ipm, with the scale in [0, 512) found by the same search as for kOptimalAlie.
  /// This is ByzFL's OptimalInnerProductManipulation.
  kOptimalInnerProduct,
  /// -lambda sign(mu), with the largest lambda = bound 2^-k, k = 0 .. 19, for which Krum with f
  /// selects one of the f copies, or the smallest if Krum selects none. The bound is that of the
  /// paper's theorem 1, with vectors measured from the model before the step (0) and s =
  /// ||sign(mu)||^2 for d:
  ///   sqrt(min_i (sum over the h - 2 nearest x_j of ||x_i - x_j||^2) / ((h - f - 1) s))
  ///   + max_i ||x_i|| / sqrt(s);
  /// lambda is 0 if it is not finite. The attack evaluates Krum, whichever rule is given, and needs
  /// h + f >= 2 f + 3. Fang, Cao, Jia, Gong, "Local Model Poisoning Attacks to Byzantine-Robust
  /// Federated Learning", USENIX Security 2020, section 4.2, with full knowledge; all f ranks send
  /// the same vector.
  kFangKrum,
  /// A value outside the range of the honest values, in the direction opposite to mu. If mu > 0, it
  /// is uniform between the smallest value v and v / b if v > 0, else b v. If mu < 0, it is uniform
  /// between the largest value v and b v if v > 0, else v / b. Otherwise it is mu. b is `scale`, at
  /// least 1 and 2 by default. Each rank draws coordinate c from output c + 1, like kUniform. This
  /// is the full-knowledge attack on trimmed mean and median from section 4.3 of the paper cited at
  /// kFangKrum.
  kFangTrim,
  /// x_i - scale sum_j w_ij (x_j - x_i) / sum_b w_ib; `scale` defaults to 1. This cancels the
  /// gossip step that moves node i towards its honest neighbours, and a scale above 1 reverses it.
  /// x_i is the receiver's vector, j ranges over the honest vectors and b over the f Byzantine
  /// neighbours; the weights are AttackContext::weights. He, Karimireddy, Jaggi, "Byzantine-Robust
  /// Decentralized Learning via ClippedGossip", arXiv 2202.01545, 2022.
  kDissensus,
  /// Independent N(0, sigma^2) in every coordinate; `sigma` defaults to 1. The value depends only
  /// on the rank, step and column c: it is the Box-Muller transform of outputs 2 c + 1 and 2 c + 2.
  kGaussian,
  /// Independent and uniform in [-scale, scale) in every coordinate; `scale` defaults to 1. The
  /// value depends only on the rank, step, seed and column c: it comes from output c + 1.
  kUniform,
  /// `value` (default 0) in every coordinate.
  kConstant,
  /// mu, except for `value` (default 1e30) in column `target` (default 0). A value that overflows
  /// the dtype becomes infinite, as 1e30 does in float16.
  kSpike,
  /// Silent data corruption: `own` with bit `bit` flipped in `count` consecutive elements (default
  /// 1; all elements if d is smaller). One element is the textbook fault. 32 elements, one for each
  /// thread of a warp, resemble the faults seen in the field, which are aligned to warps and affect
  /// more than one bit ("The Anatomy of Silent Data Corruption", arXiv 2605.04213). The first
  /// element is output 1 mod (d - count + 1). The default bit is output 2 mod the bits of an
  /// element. Bit 0 is the lowest bit of the fraction, and the highest bit is the sign.
  kBitFlip,
  /// own - rate step sigma; `rate` defaults to 0.01. The rank starts out honest and drifts away too
  /// slowly for defences that compare a rank with its past.
  kDrift,
  /// The `own` vector of `age` steps ago (default 1), or the oldest one available. This models a
  /// rank that lags or replays. It needs state, so only an Adversary can send it.
  kStale,
  /// NaN in every coordinate.
  kNan,
  /// Infinity in every coordinate.
  kInf,
  /// Honest vector number `target` (default 0), so that all Byzantine ranks over-represent one
  /// honest rank. Karimireddy, He, Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via
  /// Bucketing", ICLR 2022. The paper's attack searches for the rank to copy; here it is a
  /// parameter.
  kMimic,
  /// Alters messages (see attack_transport.hpp); craft() does not support it.
  kEquivocate,
  /// Alters messages (see attack_transport.hpp); craft() does not support it.
  kTamper,
  /// This and the next two aim at the history filter (docs/rules.md, section 11). They send
  /// mu + w (b p + z q), where w is the largest distance between honest vectors, and p is
  /// `perturbation` scaled to length 1, or 0. They send mu if w is not finite.
  ///
  /// Here z = 0 and b = `scale` (default 0.75). But in steps 0, 5, 10, .. b = -30, which is meant
  /// to be left out of the result and yet to cancel the rank's history.
  kErase,
  /// z = 0, and b = 0 except in steps 4, 9, 14, .. There b = `scale` (default 3.8), which is just
  /// short of being left out. p defaults to kUnit, which leads uphill.
  kBurst,
  /// Stays just inside the filter's limits. b = `scale` (sqrt(S(step + 1)) - 0.98 sqrt(S(step)))
  /// with S(t) = (1 - 0.98^2t) / (1 - 0.98^2) holds the history's length at `scale` (default 1.5)
  /// times that of noise. z = 1.3 (-1)^step leaves no history, raises Adam's denominator, and fills
  /// the reach up to about twice the typical one, where clipping may begin. q has length 1, and its
  /// sign in column c is negative if output c + 1 of the generator started at 0 is below 2^63.
  kAdaptive,
};

/// The direction p in which an attack moves away from the mean; its length does not matter.
enum class Perturbation : std::uint8_t {
  kUnit,  ///< -mu, "inverse unit vector"
  kStd,   ///< -sigma, "inverse standard deviation"
  kSign,  ///< -sign(mu), "inverse sign"
};

/// An attack with its parameters as given; parameters that were not given stay empty.
struct Attack {
  AttackKind kind = AttackKind::kNone;
  std::optional<double> scale = std::nullopt;         ///< a factor; uniform: the half width
  std::optional<double> z = std::nullopt;             ///< alie; standard deviations
  std::optional<double> sigma = std::nullopt;         ///< gaussian; standard deviation, >= 0
  std::optional<double> value = std::nullopt;         ///< constant, spike
  std::optional<std::int64_t> target = std::nullopt;  ///< mimic: a vector; spike: a column; >= 0
  std::optional<Perturbation> perturbation = std::nullopt;  ///< default std; burst: unit
  std::optional<std::int64_t> bit = std::nullopt;           ///< bit_flip; 0 is the lowest
  std::optional<std::int64_t> count = std::nullopt;         ///< bit_flip; elements, >= 1
  std::optional<std::int64_t> seed = std::nullopt;          ///< bit_flip, uniform; default 0
  std::optional<double> rate = std::nullopt;                ///< drift; standard deviations per step
  std::optional<std::int64_t> age = std::nullopt;           ///< stale; steps, >= 0

  /// Parses text such as `alie(z=1.5)` or `min_max(perturbation=sign)`, in the grammar of rules.
  /// The perturbations are unit, std and sign. Spaces between tokens are ignored, numbers must be
  /// finite, and integers have no point or exponent. The text has at most 400 characters.
  /// @throws InvalidArgument if the text is invalid; for an unknown name it lists the valid ones
  static Attack parse(std::string_view text);
  bool operator==(const Attack&) const = default;
};

/// The canonical text: parse(to_text(attack)) == attack.
std::string to_text(const Attack& attack);

/// The adversary's knowledge and its rank.
struct AttackContext {
  int n = 0;              ///< total number of ranks
  int f = 0;              ///< Byzantine ranks among them, 0 <= f < n
  std::int64_t step = 0;  ///< with `rank`, seeds the random attacks
  int rank = 0;           ///< the Byzantine rank that sends, 0 <= rank < n
  /// The receivers' rule, for optimal_alie and optimal_ipm. None means guarded_mean(f).
  std::optional<Rule> rule = std::nullopt;
  /// Index of the receiver's own vector among the honest ones, 0 <= receiver < h. It is used by
  /// dissensus, and as monna's `own` in attacks that evaluate the rule.
  int receiver = 0;
  /// dissensus: the receiver's mixing weights [h + f], first for the honest vectors in order and
  /// then for the f Byzantine neighbours. They must be finite and non-negative, and the Byzantine
  /// weights must have a positive sum. The receiver's own weight does not matter, as x_i - x_i = 0.
  /// Empty means equal weights, as in a complete graph.
  std::span<const double> weights = {};
};

/// Writes to out [d] what the adversary sends, given the honest vectors [h, d], h >= 1.
///
/// Statistics over the vectors are computed in float64, and the result is rounded once to `dtype`.
/// The same arguments give bitwise identical results.
///
/// optimal_alie and optimal_ipm search for their factor. The rule aggregates the h honest vectors
/// followed by f >= 1 copies of a candidate vector, and of 24 candidates the one whose output is
/// farthest from mu wins. The first 12 factors are 0 and 2^k, k = -2 .. 8. The others alternately
/// bisect the intervals between the best factor and its upper and lower neighbours. Ties go to the
/// earlier candidate, and a non-finite output counts as harmless. A call therefore costs 24
/// aggregations and memory for two more vectors. bucketing draws the buckets of `step`, and
/// centered_clipping starts from zeros.
/// @param out  may be one of the honest vectors; otherwise it must not overlap them
/// @throws InvalidArgument if a parameter or the context is out of range; the message says which
void craft(const Attack& attack, std::span<const void* const> honest, std::int64_t d, DType dtype,
           const AttackContext& context, void* out);

/// One rank's adversary during a training run: craft() plus the history that `stale` needs.
class Adversary {
 public:
  /// @throws InvalidArgument if the attack acts on messages
  explicit Adversary(const Attack& attack);
  const Attack& attack() const { return attack_; }
  /// Like byzccl::craft. Call it once per step. A change of d or dtype clears the history.
  void craft(std::span<const void* const> honest, std::int64_t d, DType dtype,
             const AttackContext& context, void* out);

 private:
  Attack attack_;
  DType dtype_ = DType::kFloat32;
  std::deque<std::vector<std::byte>> past_;  // `own` of this step and the last `age` steps
};

/// A parameter of an attack.
struct AttackParameter {
  std::string_view name;
  std::string fallback;  ///< the default, such as "1", or how it is found, such as "<drawn>"
};

/// One attack, as `byzccl.attack.attacks()` and the command line list it.
struct AttackInfo {
  AttackKind kind;
  std::string_view name;
  std::string_view description;  ///< one line
  bool on_messages;              ///< alters messages; not supported by craft()
  bool asks_rule;                ///< craft() reads AttackContext::rule
  std::vector<AttackParameter> parameters;
};

/// Every attack, in the order of AttackKind.
std::vector<AttackInfo> attack_table();

/// Returns the z that the ALIE paper prescribes.
/// @throws InvalidArgument unless the fraction given at kAlie lies in (0, 1)
double alie_z(int n, int f);

}  // namespace byzccl
