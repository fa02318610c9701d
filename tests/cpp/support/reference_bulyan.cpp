// SPDX-License-Identifier: MIT
// The reference for Krum's scores, and for bulyan and multi_bulyan, which select by them
// repeatedly.

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "support/reference_choice.hpp"
#include "support/reference_columns.hpp"
#include "support/reference_selection.hpp"

namespace byzccl::test {

// For each of `rows`, its distances to the others in ascending order.
static Matrix sorted_distances(const Geometry& g, const std::vector<int>& rows) {
  Matrix lines(g.broken.size());
  for (const int i : rows) {
    for (const int j : rows) {
      if (j != i) lines[i].push_back(g.distances[i][j]);
    }
    std::sort(lines[i].begin(), lines[i].end());
  }
  return lines;
}

static std::vector<double> sums_of_first(const Matrix& lines, const std::vector<int>& rows,
                                         std::size_t q) {
  std::vector<double> scores(lines.size(), kInfinity);
  for (const int i : rows) {
    const Column& line = lines[i];
    scores[i] = std::accumulate(line.begin(), line.begin() + std::min(q, line.size()), 0.0);
  }
  return scores;
}

std::vector<double> krum_scores(const Geometry& g, const std::vector<int>& rows, std::size_t q) {
  return sums_of_first(sorted_distances(g, rows), rows, q);
}

void bulyan(Answer& answer, const Geometry& g, const Matrix& x) {
  const int theta = g.n - 2 * g.f;
  std::vector<int> left = g.unbroken();
  Matrix lines = sorted_distances(g, left);
  std::vector<int>& chosen = answer.winners;
  for (int there = g.n; static_cast<int>(chosen.size()) < theta; --there) {
    const std::size_t q = static_cast<std::size_t>(std::max(1, there - g.f - 2));
    const int winner = lowest(left, sums_of_first(lines, left, q), 1, answer.margin)[0];
    chosen.push_back(winner);
    std::erase(left, winner);
    for (const int i : left) lines[i].erase(std::ranges::find(lines[i], g.distances[i][winner]));
  }
  columns(answer, x, chosen, 0, [&](const Column& sorted, double& margin) {
    return nearest(sorted, middle(sorted), static_cast<std::size_t>(theta - 2 * g.f), margin);
  });
}

// Whether all values are integers that float32 sums exactly.
static bool has_exact_sums(const Matrix& x) {
  for (const auto& row : x) {
    for (const double value : row) {
      if (value != std::trunc(value) || std::fabs(value) > 0x1p15) return false;
    }
  }
  return true;
}

void multi_bulyan(Answer& answer, const Geometry& g, const Matrix& x) {
  const std::size_t first = static_cast<std::size_t>(g.n - g.f - 2);
  const int rounds = g.n - 2 * g.f - 2;
  std::vector<int> left = g.unbroken();
  std::vector<std::vector<int>> neighbors(x.size());
  for (const int i : left) {
    std::vector<int> others = left;
    std::erase(others, i);
    neighbors[i] = lowest(others, g.distances[i], first, answer.margin);
  }
  Matrix y;
  for (int k = 0; k < rounds; ++k) {
    std::vector<double> scores(x.size(), kInfinity);
    for (const int i : left) {
      scores[i] = 0;
      for (const int j : neighbors[i]) scores[i] += g.distances[i][j];
    }
    Answer mean;
    average(mean, x, lowest(left, scores, first - static_cast<std::size_t>(k), answer.margin));
    y.push_back(mean.out);
    const int winner = lowest(left, scores, 1, answer.margin)[0];
    std::erase(left, winner);
    for (std::vector<int>& rows : neighbors) std::erase(rows, winner);
  }
  answer.mixed_columns = true;
  const bool exact = has_exact_sums(x);
  std::vector<int> all(y.size());
  std::iota(all.begin(), all.end(), 0);
  columns(answer, y, all, 0, [&](const Column& sorted, double& margin) {
    return nearest(sorted, sorted[sorted.size() / 2], static_cast<std::size_t>(rounds - 2 * g.f),
                   margin, 4 * std::numeric_limits<double>::epsilon(), exact);
  });
}

}  // namespace byzccl::test
