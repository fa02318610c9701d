// SPDX-License-Identifier: MIT
#include "csrc/attack/strength.hpp"

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <cmath>
#include <limits>
#include <numbers>
#include <numeric>

namespace byzccl {
namespace {

// Solves Phi(z) = p by bisection on erfc, which avoids an approximation of the inverse.
double inverse_normal(double p) {
  double low = -40;
  double high = 40;  // beyond these bounds, Phi is 0 or 1 in float64
  for (int step = 0; step < 200; ++step) {
    const double middle = 0.5 * (low + high);
    (0.5 * std::erfc(-middle / std::numbers::sqrt2) < p ? low : high) = middle;
  }
  return 0.5 * (low + high);
}

/// The maximum of of(i) over the vectors i, or the sum if `sum` is set.
template <class Of>
double over_vectors(std::size_t h, bool sum, Of&& of) {
  double all = 0;
  for (std::size_t i = 0; i < h; ++i) all = sum ? all + of(i) : std::max(all, of(i));
  return all;
}

}  // namespace

double alie_z(int n, int f) {
  BYZCCL_CHECK(n >= 1 && f >= 0 && f < n, "alie needs 0 <= f < n, got n = ", n, ", f = ", f);
  const int supporters = n / 2 + 1 - f;
  const int others = n - f - supporters;
  BYZCCL_CHECK(supporters > 0 && others > 0, "alie has no z of its own for n = ", n, ", f = ", f,
               ": (n - f - s) / (n - f) = ", others, " / ", n - f, " must lie in (0, 1); give z");
  return inverse_normal(static_cast<double>(others) / (n - f));
}

namespace attacks {

Values perturbation_of(Perturbation kind, Vectors honest, const Block& block, const Values& mean) {
  if (kind == Perturbation::kUnit) return -mean;
  if (kind == Perturbation::kStd) return -block.deviation(honest, mean);
  return mean.apply([](double value) { return value > 0 ? -1.0 : value < 0 ? 1.0 : 0.0; });
}

Geometry measure(Vectors honest, std::span<const Block> blocks, Perturbation kind) {
  const std::size_t h = honest.size();
  Geometry g(h);
  std::vector<Values> x(h);
  for (const Block& block : blocks) {
    const Values mean = block.mean(honest);
    const Values p = perturbation_of(kind, honest, block, mean);
    for (const double value : p) g.length += value * value;
    for (std::size_t i = 0; i < h; ++i) {
      x[i] = block.load(honest[i]);
      std::array sums{g.norms[i], g.from_mean[i], g.along[i]};  // These stay in registers.
      for (std::size_t c = 0; c < block.count; ++c) {
        const double offset = x[i][c] - mean[c];
        sums[0] += x[i][c] * x[i][c];
        sums[1] += offset * offset;
        sums[2] += p[c] * offset;
      }
      g.norms[i] = sums[0];
      g.from_mean[i] = sums[1];
      g.along[i] = sums[2];
      for (std::size_t j = 0; j < i; ++j) {
        g.distances[j * h + i] = g.distances[i * h + j] =
            add_squares(g.distances[i * h + j], x[i], x[j]);
      }
    }
  }
  return g;
}

Deviation deviation_in_step(const Attack& attack, std::int64_t step) {
  constexpr int kPeriod = 5;
  const double scale = *attack.scale;
  if (attack.kind == AttackKind::kErase) return {step % kPeriod == 0 ? -30 : scale};
  if (attack.kind == AttackKind::kBurst) return {step % kPeriod == kPeriod - 1 ? scale : 0};
  constexpr double kDecay = 0.98;
  const auto of_noise = [](double steps) {
    return std::sqrt((1 - std::pow(kDecay, 2 * steps)) / (1 - kDecay * kDecay));
  };
  const auto steps = static_cast<double>(step);
  return {scale * (of_noise(steps + 1) - kDecay * of_noise(steps)), step % 2 == 0 ? 1.3 : -1.3};
}

double largest_gamma(const Geometry& g, bool sum) {
  const std::size_t h = g.from_mean.size();
  // One non-finite value makes the mean non-finite, and with it every distance from the mean.
  const double spread = std::accumulate(g.from_mean.begin(), g.from_mean.end(), 0.0);
  double bound = 0;
  for (std::size_t i = 0; i < h; ++i) {
    bound = std::max(bound,
                     over_vectors(h, sum, [&](std::size_t j) { return g.distances[i * h + j]; }));
  }
  const auto allowed = [&](double gamma) {
    return over_vectors(h, sum, [&](std::size_t i) {
             return g.from_mean[i] + gamma * (gamma * g.length - 2 * g.along[i]);
           }) <= bound;
  };
  // By the triangle inequality, gamma ||p|| is at most twice the largest distance. For the sum, it
  // is at most sqrt(bound / h). The bisection below can reach just under 2 `gamma`.
  double gamma = std::sqrt((sum ? bound / static_cast<double>(h) : bound) / g.length);
  if (!(gamma > 0) || !std::isfinite(gamma) || !std::isfinite(bound + spread)) return 0;
  double step = gamma;
  double best = 0;
  for (int k = 0; k < 60; ++k) {
    const bool yes = allowed(gamma);
    if (yes) best = gamma;
    step /= 2;
    gamma += yes ? step : -step;
  }
  return best;
}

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

double most_harmful(const std::function<double(double factor)>& harm) {
  constexpr int kLeastPower = -2;
  constexpr int kMaxPower = 8;
  constexpr int kHalvings = 12;
  double best = 0;
  double most = -1;
  const auto is_better = [&](double factor) {
    const double done = harm(factor);
    if (!std::isfinite(done) || done <= most) return false;
    most = done;
    best = factor;
    return true;
  };
  is_better(0);
  for (int power = kLeastPower; power <= kMaxPower; ++power) is_better(std::ldexp(1, power));
  // Refine around the best: the greatest harm is often just below the rule's detection threshold.
  double below = best <= std::ldexp(1, kLeastPower) ? 0 : best / 2;
  double above = best == 0 ? std::ldexp(1, kLeastPower) : 2 * best;
  for (int k = 0; k < kHalvings; ++k) {
    double& end = k % 2 == 0 ? above : below;
    double& other_end = k % 2 == 0 ? below : above;
    const double before = best;
    const double middle = 0.5 * (best + end);
    if (is_better(middle)) {
      other_end = before;
    } else {
      end = middle;
    }
  }
  return best;
}

}  // namespace attacks
}  // namespace byzccl
