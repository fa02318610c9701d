// SPDX-License-Identifier: MIT
// Computes the vector that each attack sends. attack.hpp gives the formulas and their sources.

#include <algorithm>
#include <bit>
#include <byzccl/attack.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rules/all.hpp>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <numbers>
#include <numeric>
#include <span>
#include <utility>
#include <vector>

#include "csrc/attack/columns.hpp"
#include "csrc/attack/gamma.hpp"
#include "csrc/attack/table.hpp"
#include "csrc/attack/trial.hpp"
#include "csrc/device/cpu/float_mode.hpp"

namespace byzccl {
namespace attacks {
namespace {

// Random numbers for attacks. SplitMix64 serves as a counter-based generator, so each number
// depends only on its key and its position.

/// Output number k (from 1) of SplitMix64 started at `state`.
std::uint64_t split_mix(std::uint64_t state, std::uint64_t k) {
  std::uint64_t z = state + k * 0x9e3779b97f4a7c15u;
  z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9u;
  z = (z ^ z >> 27) * 0x94d049bb133111ebu;
  return z ^ z >> 31;
}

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
double unit_at(std::uint64_t key, std::int64_t column) {
  return unit(split_mix(key, static_cast<std::uint64_t>(column) + 1));
}

/// In [-1, 1).
double uniform_at(std::uint64_t key, std::int64_t column) { return 2 * unit_at(key, column) - 1; }

/// N(0, 1).
double normal_at(std::uint64_t key, std::int64_t column) {
  const std::uint64_t k = 2 * static_cast<std::uint64_t>(column) + 1;
  const double u = unit(split_mix(key, k)) + 0x1p-53;  // (0, 1]
  const double v = unit(split_mix(key, k + 1));
  return std::sqrt(-2 * std::log(u)) * std::cos(2 * std::numbers::pi * v);
}

// Helpers for Fang's attacks: the largest deviation that Krum accepts, and values beyond the honest
// range of a column. AttackKind::kFangKrum in attack.hpp cites the source.

/// How many values of lambda are tried. Each is half of the previous one.
constexpr int kFangHalvings = 20;

/// A value beyond the edge of the honest range, against the sign of the mean mu. It lies the
/// fraction u in [0, 1) of the way from that edge to the limit that `scale` sets.
double fang_value(double mean, double least, double largest, double scale, double u) {
  if (!(mean > 0) && !(mean < 0)) return mean;
  const double edge = mean > 0 ? least : largest;
  // Moving against the sign of mu leads away from 0 if the edge has the opposite sign.
  const bool outwards = (mean > 0) != (edge > 0);
  return edge + u * ((outwards ? edge * scale : edge / scale) - edge);
}

/// The largest lambda for which Krum can select one of f copies of -lambda sign(mu), or 0 if that
/// is not finite. Needs h >= f + 3.
/// @param geometry  measured along Perturbation::kSign
double fang_bound(const Geometry& geometry, int f) {
  const std::size_t h = geometry.norms.size();
  double nearest = std::numeric_limits<double>::infinity();
  for (std::size_t i = 0; i < h; ++i) {
    const std::span<const double> line(geometry.distances.data() + i * h, h);
    const double sum = std::accumulate(line.begin(), line.end(), 0.0);
    // The h - 2 nearest of the h - 1 others.
    nearest = std::min(nearest, sum - *std::max_element(line.begin(), line.end()));
  }
  const double farthest = *std::max_element(geometry.norms.begin(), geometry.norms.end());
  const double rest = static_cast<double>(h) - f - 1;
  const double bound = std::sqrt(std::max(nearest, 0.0) / (rest * geometry.length)) +
                       std::sqrt(farthest / geometry.length);
  return std::isfinite(bound) ? bound : 0;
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
  double sum = 0;
  for (const double weight : context.weights.subspan(static_cast<std::size_t>(h))) sum += weight;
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
void check(const Attack& attack, std::span<const void* const> honest, std::int64_t d, DType dtype,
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
    case AttackKind::kStale:
      throw_invalid_argument("stale needs a memory of its own: use an Adversary");
    default:
      BYZCCL_CHECK(!row_of(attack.kind).on_messages, row_of(attack.kind).name,
                   " acts on messages, not on a vector: see attack_transport.hpp");
  }
}

}  // namespace
}  // namespace attacks

namespace {

// One attack on one set of honest vectors, in the element type T.
template <class T>
class Crafter {
 public:
  Crafter(const Attack& attack, std::span<const void* const> honest, std::int64_t d, DType dtype,
          const AttackContext& context, void* out)
      : attack_(attack),
        honest_(honest),
        own_(honest[static_cast<std::size_t>(context.rank) % honest.size()]),
        d_(d),
        dtype_(dtype),
        context_(context),
        out_(out),
        statistics_(honest) {}

  void run() {
    const double* const mean = statistics_.mean;
    const double* const deviation = statistics_.deviation;
    switch (attack_.kind) {
      case AttackKind::kNone:
        return copy(own_);
      case AttackKind::kMimic:
        return copy(honest_[static_cast<std::size_t>(*attack_.target)]);
      case AttackKind::kNan:
        return fill(std::numeric_limits<double>::quiet_NaN());
      case AttackKind::kInf:
        return fill(std::numeric_limits<double>::infinity());
      case AttackKind::kConstant:
        return fill(*attack_.value);
      case AttackKind::kSignFlip:
      case AttackKind::kInnerProduct:
        return from_means([&](std::int64_t, std::int64_t i) { return -*attack_.scale * mean[i]; });
      case AttackKind::kSpike:
        return from_means([&](std::int64_t c, std::int64_t i) {
          return c == *attack_.target ? *attack_.value : mean[i];
        });
      case AttackKind::kAlie: {
        const double z = attack_.z ? *attack_.z : alie_z(context_.n, context_.f);
        return from_both([=](std::int64_t, std::int64_t i) { return mean[i] - z * deviation[i]; });
      }
      case AttackKind::kDrift: {
        const double z = *attack_.rate * static_cast<double>(context_.step);
        return from_both([=, this](std::int64_t c, std::int64_t i) {
          const double own = attacks::load<T>(own_, c);
          return z == 0 ? own : own - z * deviation[i];  // no NaN from 0 times infinity
        });
      }
      case AttackKind::kMinMax:
      case AttackKind::kMinSum: {
        const Perturbation p = *attack_.perturbation;
        const double gamma = attacks::largest_gamma(attacks::measure<T>(honest_, d_, p),
                                                    attack_.kind == AttackKind::kMinSum);
        return from_both([=](std::int64_t, std::int64_t i) -> double {
          if (gamma == 0) return mean[i];
          return mean[i] + gamma * attacks::perturbation_at(p, mean[i], deviation[i]);
        });
      }
      case AttackKind::kOptimalAlie:
        return search([&](double z) {
          from_both([=](std::int64_t, std::int64_t i) { return mean[i] - z * deviation[i]; });
        });
      case AttackKind::kOptimalInnerProduct:
        return search([&](double scale) {
          from_means([=](std::int64_t, std::int64_t i) { return -scale * mean[i]; });
        });
      case AttackKind::kFangKrum:
        return deviate_from_krum();
      case AttackKind::kFangTrim: {
        const std::uint64_t key = attacks::key_of(context_, *attack_.seed);
        return attacks::write<T>(
            d_, out_,
            [&](std::int64_t c, std::int64_t count) {
              statistics_.read(c, count, false);
              statistics_.read_range(c, count);
            },
            [&](std::int64_t c, std::int64_t i) {
              return attacks::fang_value(mean[i], statistics_.least[i], statistics_.largest[i],
                                         *attack_.scale, attacks::unit_at(key, c));
            });
      }
      case AttackKind::kDissensus:
        return turn_back();
      case AttackKind::kGaussian: {
        const std::uint64_t key = attacks::key_of(context_);
        return from_nothing([=, this](std::int64_t c, std::int64_t) {
          return *attack_.sigma * attacks::normal_at(key, c);
        });
      }
      case AttackKind::kUniform: {
        const std::uint64_t key = attacks::key_of(context_, *attack_.seed);
        return from_nothing([=, this](std::int64_t c, std::int64_t) {
          return *attack_.scale * attacks::uniform_at(key, c);
        });
      }
      case AttackKind::kBitFlip:
        return flip_bits();
      case AttackKind::kStale:
      case AttackKind::kEquivocate:
      case AttackKind::kTamper:
        break;  // check() has rejected these
    }
  }

 private:
  void copy(const void* from) {
    if (d_ > 0) std::memmove(out_, from, static_cast<std::size_t>(d_) * sizeof(T));
  }
  template <class Value>
  void from_nothing(Value&& value) {
    attacks::write<T>(d_, out_, [](std::int64_t, std::int64_t) {}, value);
  }
  template <class Value>
  void from_means(Value&& value) {
    attacks::write<T>(
        d_, out_, [&](std::int64_t c, std::int64_t count) { statistics_.read(c, count, false); },
        value);
  }
  template <class Value>
  void from_both(Value&& value) {
    attacks::write<T>(
        d_, out_, [&](std::int64_t c, std::int64_t count) { statistics_.read(c, count, true); },
        value);
  }
  void fill(double value) {
    from_nothing([=](std::int64_t, std::int64_t) { return value; });
  }

  /// Writes the vector that send(factor) produces in out_, for the factor that harms the rule most.
  template <class Send>
  void search(Send&& send) {
    const Rule fallback{.kind = kind_of<rules::GuardedMean>, .f = context_.f};
    attacks::Trial trial(honest_, d_, dtype_, context_, context_.rule.value_or(fallback));
    void* const out = std::exchange(out_, trial.crafted());
    const double factor = attacks::most_harmful([&](double tried) {
      send(tried);
      return attacks::distance_from_mean<T>(honest_, d_, trial.output());
    });
    out_ = out;
    send(factor);
  }

  void deviate_from_krum() {
    attacks::Trial trial(honest_, d_, dtype_, context_,
                         {.kind = kind_of<rules::Krum>, .f = context_.f});
    const attacks::Geometry geometry = attacks::measure<T>(honest_, d_, Perturbation::kSign);
    double lambda = attacks::fang_bound(geometry, context_.f);
    const auto send = [&] {
      from_means([&](std::int64_t, std::int64_t i) {
        const double sign = attacks::perturbation_at(Perturbation::kSign, statistics_.mean[i], 0);
        return sign == 0 ? 0 : lambda * sign;
      });
    };
    void* const out = std::exchange(out_, trial.crafted());
    send();
    for (int k = 1; k < attacks::kFangHalvings && !trial.is_selected(); ++k) {
      lambda /= 2;
      send();
    }
    out_ = out;
    send();
  }

  void turn_back() {
    const std::size_t h = honest_.size();
    const std::size_t f = static_cast<std::size_t>(context_.f);
    const std::vector<double> equal(context_.weights.empty() ? h + f : 0, 1.0);
    const std::span<const double> weights = equal.empty() ? context_.weights : equal;
    double byzantine = 0;
    for (const double weight : weights.subspan(h)) byzantine += weight;
    const void* const receiver = honest_[static_cast<std::size_t>(context_.receiver)];
    const double scale = *attack_.scale;
    std::vector<double> pull(attacks::kBlock);
    attacks::write<T>(
        d_, out_,
        [&](std::int64_t begin, std::int64_t count) {
          std::fill(pull.begin(), pull.end(), 0.0);
          for (std::size_t j = 0; j < h; ++j) {
            if (weights[j] == 0 || honest_[j] == receiver) continue;  // no neighbour
            for (std::int64_t i = 0; i < count; ++i) {
              pull[static_cast<std::size_t>(i)] +=
                  weights[j] *
                  (attacks::load<T>(honest_[j], begin + i) - attacks::load<T>(receiver, begin + i));
            }
          }
        },
        [&](std::int64_t c, std::int64_t i) {
          return attacks::load<T>(receiver, c) -
                 scale * (pull[static_cast<std::size_t>(i)] / byzantine);
        });
  }

  void flip_bits() {
    copy(own_);
    constexpr std::uint64_t kBits = 8 * sizeof(T);
    const std::uint64_t key = attacks::key_of(context_, *attack_.seed);
    const std::int64_t count = std::min(*attack_.count, d_);
    const auto first = static_cast<std::int64_t>(attacks::split_mix(key, 1) %
                                                 static_cast<std::uint64_t>(d_ - count + 1));
    const std::uint64_t bit =
        attack_.bit ? static_cast<std::uint64_t>(*attack_.bit) : attacks::split_mix(key, 2) % kBits;
    for (std::int64_t c = first; c < first + count; ++c) {
      std::uint64_t word = 0;
      T* const element = static_cast<T*>(out_) + c;
      std::memcpy(&word, element, sizeof(T));
      word ^= std::uint64_t{1} << bit;
      std::memcpy(element, &word, sizeof(T));
    }
  }

  const Attack& attack_;
  const std::span<const void* const> honest_;
  const void* const own_;
  const std::int64_t d_;
  const DType dtype_;
  const AttackContext& context_;
  void* out_;
  attacks::Statistics<T> statistics_;
};

static_assert(std::endian::native == std::endian::little, "flip_bits counts from the low end");

}  // namespace

void craft(const Attack& attack, std::span<const void* const> honest, std::int64_t d, DType dtype,
           const AttackContext& context, void* out) {
  const Attack full = attacks::complete(attack);
  attacks::check(full, honest, d, dtype, context, out);
  const cpu::FloatMode mode;
  with_dtype(dtype, [&](auto type) {
    Crafter<typename decltype(type)::type>(full, honest, d, dtype, context, out).run();
  });
}

}  // namespace byzccl
