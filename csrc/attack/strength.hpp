// SPDX-License-Identifier: MIT
// How far the attacks deviate that adapt to the honest vectors or to the rule. attack.hpp gives the
// formulas and their sources.

#pragma once

#include <byzccl/attack.hpp>
#include <functional>
#include <span>
#include <vector>

#include "csrc/attack/columns.hpp"

namespace byzccl::attacks {

/// The perturbation p in a block, whose mean is given.
Values perturbation_of(Perturbation kind, Vectors honest, const Block& block, const Values& mean);

/// The quantities that gamma and fang_krum's lambda depend on:
/// ||mu + gamma p - x_i||^2 = from_mean_i - 2 gamma along_i + gamma^2 length.
struct Geometry {
  explicit Geometry(std::size_t h) : distances(h * h), norms(h), from_mean(h), along(h) {}
  std::vector<double> distances;  ///< ||x_i - x_j||^2 [h, h]
  std::vector<double> norms;      ///< ||x_i||^2 [h]
  std::vector<double> from_mean;  ///< ||x_i - mu||^2 [h]
  std::vector<double> along;      ///< <p, x_i - mu> [h]
  double length = 0;              ///< ||p||^2
};

Geometry measure(Vectors honest, std::span<const Block> blocks, Perturbation kind);

/// The largest gamma >= 0 that min_max (largest distance) or min_sum (sum of distances) allows.
double largest_gamma(const Geometry& geometry, bool sum);

/// The largest lambda for which Krum can select one of f copies of -lambda sign(mu), or 0 if that
/// is not finite. Needs h >= f + 3.
/// @param geometry  measured along Perturbation::kSign
double fang_bound(const Geometry& geometry, int f);

/// The factors b and z of an attack on the history filter.
struct Deviation {
  double bias = 0;
  double noise = 0;
};

/// @param attack  erase, burst or adaptive, with its defaults filled in
Deviation deviation_in_step(const Attack& attack, std::int64_t step);

/// The factor >= 0 with the greatest harm(factor) among 24 candidates. attack.hpp describes the
/// search.
double most_harmful(const std::function<double(double factor)>& harm);

}  // namespace byzccl::attacks
