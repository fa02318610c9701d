// SPDX-License-Identifier: MIT
// nnm (docs/rules.md, section 5): each row becomes the mean of itself and the n - f - 1 unbroken
// rows nearest to it. D of the means comes from D and the weights alone.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/rules/mix.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::rules {

/// Writes V [n, n], whose line i holds the weights of the mean that replaces row i, or zeros if row
/// i is broken.
template <class Team>
BYZCCL_HD void weigh_neighbors(Team team, int n, int f, const std::uint8_t* neighbors,
                               const std::uint8_t* broken, double* V) {
  team.for_each(n, [=](int i) {
    double* line = V + static_cast<std::size_t>(i) * n;
    for (int j = 0; j < n; ++j) line[j] = 0;
    if (broken[i]) return;
    const double weight = exact_div(1, n - f);
    line[i] = weight;
    int left = n - f - 1;
    for (int k = 0; k < n - 1 && left > 0; ++k) {
      const int j = neighbors[static_cast<std::size_t>(i) * n + k];
      if (broken[j]) continue;
      line[j] = weight;
      --left;
    }
  });
}

/// Writes pulls [n, n], whose entry (i, k) is mix_pull() of line k of M with line i of V as
/// weights.
template <class Team>
BYZCCL_HD void pull_lines(Team team, int n, const double* M, const double* V, double* pulls) {
  team.for_each(n * n, [=](int item) {
    pulls[item] = mix_pull(M + static_cast<std::size_t>(item % n) * n,
                           V + static_cast<std::size_t>(item / n) * n, n);
  });
}

/// The single-threaded version, which interleaves several sums. Each weight in a line of V is 0 or
/// equals the diagonal entry. For many rows it first lists the vectors of each mean, because a
/// branch on each weight would be mispredicted.
inline void pull_lines(Solo /*team*/, int n, const double* M, const double* V, double* pulls) {
  constexpr int kTogether = 8;
  constexpr int kFew = 16;
  std::uint8_t used[kMaxVectors][kMaxVectors];
  int counts[kMaxVectors];
  for (int i = 0; i < n && n > kFew; ++i) {
    const double* const line = V + static_cast<std::size_t>(i) * n;
    int count = 0;
    for (int j = 0; j < n; ++j) {
      used[i][count] = static_cast<std::uint8_t>(j);
      count += line[j] != 0;
    }
    counts[i] = count;
  }
  double terms[kMaxVectors][kTogether];
  int first = 0;
  for (; first + kTogether <= n; first += kTogether) {
    const double* const lines = M + static_cast<std::size_t>(first) * n;
    for (int j = 0; j < n; ++j) {
      for (int l = 0; l < kTogether; ++l) terms[j][l] = lines[static_cast<std::size_t>(l) * n + j];
    }
    for (int i = 0; i < n; ++i) {
      const std::size_t row = static_cast<std::size_t>(i) * n;
      const double weight = V[row + i];  // the same for every vector of the mean
      double sum[kTogether] = {};
      const auto add = [&](int j) {
        for (int l = 0; l < kTogether; ++l) {
          sum[l] = exact_add(sum[l], exact_mul(weight, terms[j][l]));
        }
      };
      if (n > kFew) {
        for (int k = 0; k < counts[i]; ++k) add(used[i][k]);
      } else {
        for (int j = 0; j < n; ++j) {
          if (V[row + j] != 0) add(j);
        }
      }
      for (int l = 0; l < kTogether; ++l) pulls[row + first + l] = sum[l];
    }
  }
  for (; first < n; ++first) {
    const double* const line = M + static_cast<std::size_t>(first) * n;
    for (int i = 0; i < n; ++i) {
      const std::size_t row = static_cast<std::size_t>(i) * n;
      pulls[row + first] = mix_pull(line, V + row, n);
    }
  }
}

/// Writes to mixed [lines, n] the distances of the rows V x; a broken row is infinitely far from
/// all others. pulls [n, n] is overwritten.
template <class Team>
BYZCCL_HD void mix_distances(Team team, const Plan& plan, const double* D, const double* V,
                             const std::uint8_t* broken, double* pulls, double* mixed) {
  const int n = plan.n;
  const auto line = [n](auto* matrix, int i) { return matrix + static_cast<std::size_t>(i) * n; };
  // Compute V D, then P = V (V D)^T, whose diagonal has the spreads of the mixes.
  pull_lines(team, n, D, V, pulls);
  pull_lines(team, n, pulls, V, mixed);
  team.for_each(n * n, [=](int item) {
    const int i = item / n;
    const int j = item % n;
    if (i >= j) return;
    // Average P_ij and P_ji, so that rows with equal weights get bitwise identical distances.
    const double P = exact_mul(0.5, exact_add(line(mixed, i)[j], line(mixed, j)[i]));
    const double near = between_mixes(P, line(mixed, i)[i], line(mixed, j)[j]);
    const double distance = broken[i] || broken[j] ? kInfinity : near;
    line(mixed, i)[j] = distance;
    line(mixed, j)[i] = distance;
  });
  team.for_each(n, [=](int i) {
    for (int k = n; k < plan.lines; ++k) {
      const double near = mix_distance(mix_pull(line(D, k), line(V, i), n), line(mixed, i)[i]);
      line(mixed, k)[i] = broken[i] ? kInfinity : near;
    }
    line(mixed, i)[i] = 0;
  });
}

}  // namespace byzccl::rules
