// SPDX-License-Identifier: MIT
// Checks that rounds which recompute only the scores that their bounds cannot separate are bitwise
// equal to rounds which recompute all scores. Also tests the sorting of a row of D, which both use.

#include <algorithm>
#include <byzccl/rules/order.hpp>
#include <byzccl/rules/score_bounds.hpp>
#include <cmath>
#include <limits>
#include <numeric>
#include <random>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/decided.hpp"

namespace byzccl::test::score_bounds_test {
namespace {

using Indices = std::vector<int>;
constexpr double kInf = std::numeric_limits<double>::infinity();

/// The rows in `among` sorted by value. Ties go to the lower index.
Indices in_order(Indices among, const double* values) {
  std::stable_sort(among.begin(), among.end(), [&](int a, int b) { return values[a] < values[b]; });
  return among;
}

Indices all_but(int n, int left_out) {
  Indices rows;
  for (int i = 0; i < n; ++i) {
    if (i != left_out) rows.push_back(i);
  }
  return rows;
}

/// Values of six kinds, with ties, infinities, and differences in the last `bits` bits only.
std::vector<double> random_distances(std::size_t count, int kind, int bits,
                                     std::mt19937_64& random) {
  std::vector<double> values(count);
  for (double& value : values) {
    const double any = 1 + static_cast<double>(random() % 1000) / 7;
    value = kind == 0   ? any
            : kind == 1 ? static_cast<double>(random() % 3)
            : kind == 2 ? 1 + static_cast<double>(random() % (1U << bits)) * 0x1p-52
            : kind == 3 ? static_cast<double>(random() % 300) * 0x1p-1074
            : kind == 4 ? (random() % 3 == 0 ? kInf : any)
                        : std::ldexp(any, static_cast<int>(random() % 2000) - 1000);
  }
  return values;
}

TEST_CASE("A line of D is put in order to the last bit, ties to the lower row") {
  std::mt19937_64 random(1);
  for (const int n : {1, 2, 3, 4, 5, 8, 9, 31, 64, 100, 255, 256}) {
    for (int kind = 0; kind < 6; ++kind) {
      const std::vector<double> line = random_distances(n, kind, 10, random);
      for (const int i : {-1, 0, n / 2, n - 1}) {
        CAPTURE(n, kind, i);
        std::vector<std::uint8_t> nearest(n, 77);
        rules::sort_line(line.data(), n, i, nearest.data());
        const Indices want = in_order(all_but(n, i), line.data());
        REQUIRE(Indices(nearest.begin(), nearest.begin() + static_cast<int>(want.size())) == want);
      }
    }
  }
}

TEST_CASE("Lines of more than 256 values are put in the same order") {
  std::mt19937_64 random(3);
  for (const int n : {257, 512}) {
    const auto size = static_cast<std::size_t>(n);
    for (int kind = 0; kind < 6; ++kind) {
      const std::vector<double> D = random_distances(size * size, kind, 14, random);
      std::vector<std::uint16_t> neighbors(D.size());
      rules::sort_neighbors(rules::Solo{}, n, D.data(), neighbors.data());
      for (const int i : {0, 100, 255, n - 1}) {
        CAPTURE(n, kind, i);
        const std::uint16_t* const got = &neighbors[i * size];
        REQUIRE(Indices(got, got + n - 1) == in_order(all_but(n, i), &D[i * size]));
      }
    }
  }
}

TEST_CASE("A score stays within its bounds while shares are taken off") {
  std::mt19937_64 random(2);
  for (int repeat = 0; repeat < 3000; ++repeat) {
    const int spread = 1 << repeat % 9;  // the range of the shares' exponents
    std::vector<double> shares(1 + random() % kMaxVectors);
    for (double& share : shares) {
      share = std::ldexp(1 + static_cast<double>(random() >> 12) * 0x1p-52,
                         static_cast<int>(random() % static_cast<unsigned>(spread)) -
                             (repeat % 7 == 0 ? 1070 : 0));
    }
    std::sort(shares.begin(), shares.end());
    const auto add_up = [&] { return std::accumulate(shares.begin(), shares.end(), 0.0); };
    double least = 0;
    double most = 0;
    const rules::ScoreBounds bounds{&least, &most};
    rules::set_bounds(bounds, 0, add_up());
    while (!shares.empty()) {
      const double sum = add_up();
      if (!(least <= sum && sum <= most)) FAIL(repeat << " with " << shares.size() << " shares");
      const auto share = shares.begin() + static_cast<int>(random() % shares.size());
      rules::take_off(bounds, 0, *share);
      shares.erase(share);
    }
  }
}

/// The rounds of bulyan and multi_bulyan as defined in docs/rules.md, recomputing every score.
struct Rounds {
  int n;
  int f;
  const double* D;
  Indices left;

  double sum(int i, const Indices& over) const {
    double score = 0;
    for (const int j : over) score += D[i * n + j];
    return score;
  }

  std::vector<double> bulyan() {
    std::vector<double> W;
    for (int k = 0; k < n - 2 * f; ++k) {
      std::vector<double> scores(n, kInf);
      for (const int i : left) {
        Indices others = left;
        std::erase(others, i);
        others = in_order(others, D + i * n);
        const std::size_t q = static_cast<std::size_t>(std::max(1, n - k - f - 2));
        others.resize(std::min(others.size(), q));
        scores[i] = sum(i, others);
      }
      const int winner = in_order(left, scores.data())[0];
      W.insert(W.end(), n, 0);
      W[k * n + winner] = 1;
      std::erase(left, winner);
    }
    return W;
  }

  std::vector<double> multi_bulyan() {
    std::vector<Indices> neighbors(n);
    for (const int i : left) {
      Indices others = left;
      std::erase(others, i);
      neighbors[i] = in_order(others, D + i * n);
      neighbors[i].resize(n - f - 2);
    }
    std::vector<double> W;
    for (int k = 0; k < n - 2 * f - 2; ++k) {
      std::vector<double> scores(n, kInf);
      for (const int i : left) scores[i] = sum(i, neighbors[i]);
      const Indices order = in_order(left, scores.data());
      W.insert(W.end(), n, 0);
      for (int place = 0; place < n - f - 2 - k; ++place) W[k * n + order[place]] = 1;
      std::erase(left, order[0]);
      for (Indices& of : neighbors) std::erase(of, order[0]);
    }
    return W;
  }
};

/// Points whose scores tie, nearly tie, are far apart, or belong to broken rows.
Points awkward_points(int n, int f, int kind) {
  std::mt19937_64 random(static_cast<unsigned>(n * 10 + kind));
  std::normal_distribution<double> normal;
  Points x(n, std::vector<double>(3));
  for (auto& row : x) {
    for (double& value : row)
      value = kind == 0 ? static_cast<double>(random() % 3) : normal(random);
  }
  for (int i = 0; i < n; i += 4) {
    if (kind == 1) x[i] = x[0];
    if (kind == 2) {
      x[i] = x[0];
      x[i][1] *= 1 + i * 0x1p-52;
    }
  }
  for (int k = 0; k < f; ++k) {
    if (kind == 3) x[3 * k][0] += 1e3 * (k + 1);   // far, not broken
    if (kind == 4) x[3 * k][0] += 1e12 * (k + 1);  // broken
  }
  return x;
}

TEST_CASE("Rounds that keep bounds choose as rounds that add up every score") {
  for (const int n : {7, 9, 16, 17, 40, 67}) {
    for (const int f : {0, 1, 2, (n - 3) / 4}) {
      if (n < 4 * f + 3) continue;
      for (int kind = 0; kind < 5; ++kind) {
        const Distances D = distances(awkward_points(n, f, kind));
        CAPTURE(n, f, kind);
        const std::string of_f = "(f=" + std::to_string(f) + ")";
        const Decided bulyan("bulyan" + of_f, D);
        const Decided multi_bulyan("multi_bulyan" + of_f, D);
        Indices unbroken = all_but(n, -1);
        for (const int i : bulyan.broken()) std::erase(unbroken, i);
        CHECK((kind != 4 || static_cast<int>(unbroken.size()) == n - f));
        REQUIRE(bulyan.weights() == Rounds{n, f, D.data(), unbroken}.bulyan());
        REQUIRE(multi_bulyan.weights() == Rounds{n, f, D.data(), unbroken}.multi_bulyan());
      }
    }
  }
}

}  // namespace
}  // namespace byzccl::test::score_bounds_test
