// SPDX-License-Identifier: MIT
// Computes the vector that each attack sends. attack.hpp gives the formulas and their sources.

#include <algorithm>
#include <bit>
#include <byzccl/aggregate.hpp>
#include <byzccl/attack.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rules/message_digest.hpp>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <numbers>
#include <numeric>
#include <span>
#include <vector>

#include "csrc/attack/columns.hpp"
#include "csrc/attack/strength.hpp"
#include "csrc/attack/table.hpp"
#include "csrc/device/cpu/float_mode.hpp"

namespace byzccl {
namespace attacks {
namespace {

// Random numbers for attacks. SplitMix64 serves as a counter-based generator, so each number
// depends only on its key and its position.

/// Output number k (from 1) of SplitMix64 started at `state`.
std::uint64_t split_mix(std::uint64_t state, std::uint64_t k) { return rules::draw(state, k - 1); }

/// mix(rank ^ mix(step)).
std::uint64_t key_of(const AttackContext& context) {
  const std::uint64_t step = split_mix(static_cast<std::uint64_t>(context.step), 1);
  return split_mix(static_cast<std::uint64_t>(context.rank) ^ step, 1);
}

/// mix(seed ^ key).
std::uint64_t key_of(const AttackContext& context, std::int64_t seed) {
  return split_mix(static_cast<std::uint64_t>(seed) ^ key_of(context), 1);
}

/// In [0, 1), 53 bits.
double unit(std::uint64_t bits) { return static_cast<double>(bits >> 11) * 0x1p-53; }

/// In [0, 1).
double unit_at(std::uint64_t key, std::size_t column) { return unit(split_mix(key, column + 1)); }

/// In [-1, 1).
double uniform_at(std::uint64_t key, std::size_t column) { return 2 * unit_at(key, column) - 1; }

/// N(0, 1).
double normal_at(std::uint64_t key, std::size_t column) {
  const std::uint64_t k = 2 * column + 1;
  const double u = unit(split_mix(key, k)) + 0x1p-53;  // (0, 1]
  const double v = unit(split_mix(key, k + 1));
  return std::sqrt(-2 * std::log(u)) * std::cos(2 * std::numbers::pi * v);
}

/// A value beyond the edge of the honest range, against the sign of the mean mu. It lies the
/// fraction u in [0, 1) of the way from that edge to the limit that `scale` sets.
double fang_value(double mean, double least, double largest, double scale, double u) {
  if (!(mean > 0) && !(mean < 0)) return mean;
  const double edge = mean > 0 ? least : largest;
  // Moving against the sign of mu leads away from 0 if the edge has the opposite sign.
  const bool outwards = (mean > 0) != (edge > 0);
  return edge + u * ((outwards ? edge * scale : edge / scale) - edge);
}

// The argument checks that craft() runs before it reads a vector.

void check_weights(const AttackContext& context, std::int64_t h) {
  BYZCCL_CHECK(context.receiver >= 0 && context.receiver < h,
               "dissensus needs a receiver below the ", h,
               " honest vectors, got receiver = ", context.receiver);
  BYZCCL_CHECK(context.f >= 1, "dissensus needs f >= 1, got f = ", context.f);
  if (context.weights.empty()) return;
  BYZCCL_CHECK(static_cast<std::int64_t>(context.weights.size()) == h + context.f,
               "dissensus needs a weight for each of the ", h,
               " honest vectors and f = ", context.f, " Byzantine neighbours, got ",
               context.weights.size());
  for (const double weight : context.weights) {
    BYZCCL_CHECK(std::isfinite(weight) && weight >= 0,
                 "dissensus needs finite weights that are not negative, got ", weight);
  }
  const double sum = std::accumulate(context.weights.begin() + h, context.weights.end(), 0.0);
  BYZCCL_CHECK(sum > 0, "dissensus needs Byzantine neighbours whose weights add up to more than 0");
}

/// The checks for attacks that try candidates on a rule. The rule's own bound is checked when the
/// rule is evaluated.
void check_trial(const Row& row, const AttackContext& context, std::int64_t h) {
  BYZCCL_CHECK(context.f >= 1, row.name, " needs f >= 1, got f = ", context.f);
  BYZCCL_CHECK(context.receiver >= 0 && context.receiver < h, row.name,
               " needs a receiver below the ", h,
               " honest vectors, got receiver = ", context.receiver);
}

/// @param attack  an attack whose defaults complete() has filled in
/// @throws InvalidArgument if the context, the vectors or a parameter are out of range
void check(const Attack& attack, Vectors honest, std::int64_t d, DType dtype,
           const AttackContext& context, const void* out) {
  const std::int64_t h = static_cast<std::int64_t>(honest.size());
  BYZCCL_CHECK(h >= 1, "an attack needs at least one honest vector");
  BYZCCL_CHECK(d >= 0, "an attack needs d >= 0, got d = ", d);
  BYZCCL_CHECK(context.f >= 0 && context.f < context.n,
               "an attack needs 0 <= f < n, got n = ", context.n, ", f = ", context.f);
  BYZCCL_CHECK(context.rank >= 0 && context.rank < context.n,
               "an attack needs 0 <= rank < n, got n = ", context.n, ", rank = ", context.rank);
  for (const void* vector : honest)
    BYZCCL_CHECK(d == 0 || vector != nullptr, "an attack got a null honest vector");
  BYZCCL_CHECK(d == 0 || out != nullptr, "an attack got a null output");
  switch (attack.kind) {
    case AttackKind::kMimic:
      BYZCCL_CHECK(*attack.target < h, "mimic needs a target below the ", h,
                   " honest vectors, got target = ", *attack.target);
      break;
    case AttackKind::kSpike:
      BYZCCL_CHECK(*attack.target < d || d == 0, "spike needs a target below d = ", d,
                   ", got target = ", *attack.target);
      break;
    case AttackKind::kAlie:
      if (!attack.z) alie_z(context.n, context.f);
      break;
    case AttackKind::kBitFlip: {
      const auto bits = static_cast<std::int64_t>(8 * size_of(dtype));
      BYZCCL_CHECK(attack.bit.value_or(0) < bits, "bit_flip needs bit < ", bits, " in ",
                   to_text(dtype), ", got bit = ", *attack.bit);
      break;
    }
    case AttackKind::kOptimalAlie:
    case AttackKind::kOptimalInnerProduct:
    case AttackKind::kFangKrum:
      check_trial(row_of(attack.kind), context, h);
      break;
    case AttackKind::kDissensus:
      check_weights(context, h);
      break;
    case AttackKind::kErase:
    case AttackKind::kBurst:
    case AttackKind::kAdaptive:
      BYZCCL_CHECK(context.step >= 0, row_of(attack.kind).name,
                   " needs step >= 0, got step = ", context.step);
      break;
    case AttackKind::kStale:
      throw_invalid_argument("stale needs a memory of its own: use an Adversary");
    default:
      BYZCCL_CHECK(!row_of(attack.kind).on_messages, row_of(attack.kind).name,
                   " acts on messages, not on a vector: see attack_transport.hpp");
  }
}

/// One attack on one set of honest vectors. Each method reads a block before it writes that block
/// of `out`, which may therefore be an honest vector.
class Crafter {
 public:
  Crafter(const Attack& attack, Vectors honest, std::int64_t d, DType dtype,
          const AttackContext& context)
      : attack_(attack),
        honest_(honest),
        own_(honest[static_cast<std::size_t>(context.rank) % honest.size()]),
        d_(d),
        dtype_(dtype),
        context_(context),
        blocks_(blocks_of(d, dtype)) {}

  void run(void* out) const {
    switch (attack_.kind) {
      case AttackKind::kNone:
        return copy(own_, out);
      case AttackKind::kMimic:
        return copy(honest_[static_cast<std::size_t>(*attack_.target)], out);
      case AttackKind::kNan:
        return fill(std::numeric_limits<double>::quiet_NaN(), out);
      case AttackKind::kInf:
        return fill(std::numeric_limits<double>::infinity(), out);
      case AttackKind::kConstant:
        return fill(*attack_.value, out);
      case AttackKind::kSignFlip:
      case AttackKind::kInnerProduct:
        return flip_mean(*attack_.scale, out);
      case AttackKind::kSpike:
        return spike(out);
      case AttackKind::kAlie:
        return alie(attack_.z ? *attack_.z : alie_z(context_.n, context_.f), out);
      case AttackKind::kDrift:
        return drift(out);
      case AttackKind::kMinMax:
      case AttackKind::kMinSum:
        return perturb_mean(out);
      case AttackKind::kOptimalAlie:
        return search(&Crafter::alie, out);
      case AttackKind::kOptimalInnerProduct:
        return search(&Crafter::flip_mean, out);
      case AttackKind::kFangKrum:
        return deviate_from_krum(out);
      case AttackKind::kFangTrim:
        return leave_range(out);
      case AttackKind::kDissensus:
        return turn_back(out);
      case AttackKind::kGaussian:
        return draw(*attack_.sigma, normal_at, key_of(context_), out);
      case AttackKind::kUniform:
        return draw(*attack_.scale, uniform_at, key_of(context_, *attack_.seed), out);
      case AttackKind::kBitFlip:
        return flip_bits(out);
      case AttackKind::kErase:
      case AttackKind::kBurst:
      case AttackKind::kAdaptive:
        return evade_filter(out);
      case AttackKind::kStale:
      case AttackKind::kEquivocate:
      case AttackKind::kTamper:
        break;  // check() has rejected these
    }
  }

 private:
  std::size_t bytes() const { return static_cast<std::size_t>(d_) * size_of(dtype_); }

  void copy(const void* from, void* out) const {
    if (d_ > 0) std::memmove(out, from, bytes());
  }

  void fill(double value, void* out) const {
    for (const Block& block : blocks_) block.store(Values(value, block.count), out);
  }

  void draw(double scale, double (*at)(std::uint64_t, std::size_t), std::uint64_t key,
            void* out) const {
    for (const Block& block : blocks_) {
      Values values(block.count);
      for (std::size_t i = 0; i < block.count; ++i) values[i] = scale * at(key, block.begin + i);
      block.store(values, out);
    }
  }

  void flip_mean(double scale, void* out) const {
    for (const Block& block : blocks_) block.store(-scale * block.mean(honest_), out);
  }

  void spike(void* out) const {
    const auto target = static_cast<std::size_t>(*attack_.target);
    for (const Block& block : blocks_) block.store(block.mean(honest_), out);
    if (d_ > 0) Block{dtype_, target, 1}.store({*attack_.value}, out);
  }

  void alie(double z, void* out) const {
    for (const Block& block : blocks_) {
      const Values mean = block.mean(honest_);
      block.store(mean - z * block.deviation(honest_, mean), out);
    }
  }

  void drift(void* out) const {
    const double z = *attack_.rate * static_cast<double>(context_.step);
    for (const Block& block : blocks_) {
      Values own = block.load(own_);
      // With z = 0, an infinite deviation must not give NaN.
      if (z != 0) own -= z * block.deviation(honest_, block.mean(honest_));
      block.store(own, out);
    }
  }

  void perturb_mean(void* out) const {
    const Perturbation p = *attack_.perturbation;
    const double gamma =
        largest_gamma(measure(honest_, blocks_, p), attack_.kind == AttackKind::kMinSum);
    for (const Block& block : blocks_) {
      Values mean = block.mean(honest_);
      if (gamma != 0) mean += gamma * perturbation_of(p, honest_, block, mean);
      block.store(mean, out);
    }
  }

  void evade_filter(void* out) const {
    const Perturbation p = *attack_.perturbation;
    const Geometry geometry = measure(honest_, blocks_, p);
    const auto is_finite = [](double distance) { return std::isfinite(distance); };
    const double width = std::ranges::all_of(geometry.distances, is_finite)
                             ? std::sqrt(std::ranges::max(geometry.distances))
                             : 0;
    const Deviation deviation = deviation_in_step(attack_, context_.step);
    const double gamma =
        geometry.length > 0 ? width * deviation.bias / std::sqrt(geometry.length) : 0;
    for (const Block& block : blocks_) {
      Values mean = block.mean(honest_);
      if (gamma != 0) mean += gamma * perturbation_of(p, honest_, block, mean);
      const double noise = width * deviation.noise / std::sqrt(static_cast<double>(d_));
      for (std::size_t i = 0; i < block.count && noise != 0; ++i)
        mean[i] += uniform_at(0, block.begin + i) < 0 ? -noise : noise;
      block.store(mean, out);
    }
  }

  /// The input of a trial run of a rule: the honest vectors, and then f copies of a candidate.
  std::vector<const void*> with_copies(const void* candidate) const {
    std::vector<const void*> x(honest_.begin(), honest_.end());
    x.resize(x.size() + static_cast<std::size_t>(context_.f), candidate);
    return x;
  }

  /// Writes the vector that `send` produces for the factor that harms the rule most.
  void search(void (Crafter::*send)(double factor, void* out) const, void* out) const {
    const Rule rule = context_.rule.value_or(Rule{.kind = RuleKind::kGuardedMean, .f = context_.f});
    std::vector<std::byte> candidate(bytes());
    std::vector<std::byte> result(bytes());
    const auto distance_from_mean = [&](double factor) {
      (this->*send)(factor, candidate.data());
      aggregate(with_copies(candidate.data()), d_, dtype_, rule, result.data(),
                {.own = context_.receiver, .step = context_.step});
      double distance = 0;
      for (const Block& block : blocks_) {
        distance = add_squares(distance, block.load(result.data()), block.mean(honest_));
      }
      return distance;
    };
    (this->*send)(most_harmful(distance_from_mean), out);
  }

  void deviate_from_krum(void* out) const {
    constexpr int kTries = 20;  // Each lambda is half of the previous one.
    const Perturbation p = Perturbation::kSign;
    double lambda = fang_bound(measure(honest_, blocks_, p), context_.f);
    const auto send = [&](void* to) {
      for (const Block& block : blocks_) {
        block.store(lambda * perturbation_of(p, honest_, block, block.mean(honest_)), to);
      }
    };
    std::vector<std::byte> candidate(bytes());
    for (int k = 1; k < kTries; ++k, lambda /= 2) {
      send(candidate.data());
      const Report report =
          explain(with_copies(candidate.data()), d_, dtype_,
                  {.kind = RuleKind::kKrum, .f = context_.f}, nullptr, {.step = context_.step});
      const auto of_copies = std::span(report.weights).subspan(honest_.size());
      if (std::ranges::any_of(of_copies, [](double weight) { return weight > 0; })) break;
    }
    send(out);
  }

  void leave_range(void* out) const {
    const std::uint64_t key = key_of(context_, *attack_.seed);
    for (const Block& block : blocks_) {
      Values least = block.load(honest_[0]);
      Values largest = least;
      for (const void* vector : honest_.subspan(1)) {
        block.read(vector, [&](std::size_t i, double x) {
          least[i] = std::min(least[i], x);
          largest[i] = std::max(largest[i], x);
        });
      }
      Values values = block.mean(honest_);
      for (std::size_t i = 0; i < block.count; ++i) {
        values[i] = fang_value(values[i], least[i], largest[i], *attack_.scale,
                               unit_at(key, block.begin + i));
      }
      block.store(values, out);
    }
  }

  void turn_back(void* out) const {
    const std::size_t h = honest_.size();
    std::vector<double> weights(context_.weights.begin(), context_.weights.end());
    if (weights.empty()) weights.assign(h + static_cast<std::size_t>(context_.f), 1.0);
    const double byzantine = std::accumulate(weights.begin() + h, weights.end(), 0.0);
    const void* const receiver = honest_[static_cast<std::size_t>(context_.receiver)];
    for (const Block& block : blocks_) {
      const Values own = block.load(receiver);
      Values pull(block.count);
      for (std::size_t j = 0; j < h; ++j) {
        if (weights[j] == 0 || honest_[j] == receiver) continue;  // no neighbour
        block.read(honest_[j], [&, weight = weights[j]](std::size_t i, double x) {
          pull[i] += weight * (x - own[i]);
        });
      }
      block.store(own - *attack_.scale * (pull / byzantine), out);
    }
  }

  void flip_bits(void* out) const {
    static_assert(std::endian::native == std::endian::little, "bits count from the low end");
    copy(own_, out);
    const std::size_t size = size_of(dtype_);
    const std::uint64_t key = key_of(context_, *attack_.seed);
    const auto count = static_cast<std::size_t>(std::min(*attack_.count, d_));
    const std::size_t first = split_mix(key, 1) % (static_cast<std::size_t>(d_) - count + 1);
    const std::size_t bit =
        attack_.bit ? static_cast<std::size_t>(*attack_.bit) : split_mix(key, 2) % (8 * size);
    for (std::size_t c = first; c < first + count; ++c) {
      static_cast<std::byte*>(out)[c * size + bit / 8] ^= std::byte{1} << bit % 8;
    }
  }

  const Attack& attack_;
  const Vectors honest_;
  const void* const own_;
  const std::int64_t d_;
  const DType dtype_;
  const AttackContext& context_;
  const std::vector<Block> blocks_;
};

}  // namespace
}  // namespace attacks

void craft(const Attack& attack, std::span<const void* const> honest, std::int64_t d, DType dtype,
           const AttackContext& context, void* out) {
  const Attack full = attacks::complete(attack);
  attacks::check(full, honest, d, dtype, context, out);
  const cpu::FloatMode mode;
  attacks::Crafter(full, honest, d, dtype, context).run(out);
}

}  // namespace byzccl
