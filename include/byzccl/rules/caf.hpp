// SPDX-License-Identifier: MIT
// caf (docs/rules.md, section 3): each round lowers the rows' weights by how far they lie along the
// direction of largest variance. The result uses the weights of the round with the least variance.

#pragma once

#include <byzccl/rules/define.hpp>
#include <byzccl/rules/eigen.hpp>
#include <byzccl/rules/mix.hpp>
#include <limits>

namespace byzccl::rules {

/// Up to this many rows, Jacobi's method computes the eigenpair exactly.
inline constexpr int kCafJacobiRows = 32;
/// For more rows, this many power steps approximate it, starting from the matrix row with the
/// largest diagonal entry.
inline constexpr int kCafPowerSteps = 32;
/// A variance of at most this fraction of the largest distance counts as zero.
inline constexpr double kCafNoVariance = 1e-12;

struct CafState {
  double unit;      ///< scale of D that keeps its powers in range: no scaled entry exceeds 4
  double sum;       ///< sum of c
  double S;         ///< spread of the mix a, scaled
  double largest;   ///< largest scaled distance between unbroken rows
  double lambda;    ///< top eigenvalue of this round
  double smallest;  ///< smallest lambda so far
  double norm;      ///< norm of the last power step's vector
  int rows;         ///< number of rows with c > 0
  bool finished;
};

/// Views into caf_bytes(n) bytes, 8-byte aligned. Arrays of size [rows] cover the rows with c > 0.
struct CafScratch {
  CafState* state;
  double* c;           ///< [n]
  double* a;           ///< [n]
  double* pull;        ///< [n] t of mix.hpp
  double* root;        ///< [n] sqrt(a)
  double* projection;  ///< [n]
  double* v;           ///< [rows] top eigenvector
  double* next;        ///< [rows]
  double* matrix;      ///< [rows, rows] sqrt(a_i) G_ij sqrt(a_j), scaled by `unit`
  double* turned;      ///< [rows, rows] Jacobi's eigenvectors; at most 32 rows
  std::uint8_t* rows;  ///< [rows]
};

BYZCCL_HD inline std::size_t caf_bytes(int n) {
  const std::size_t rows = static_cast<std::size_t>(n);
  const std::size_t jacobi = n < kCafJacobiRows ? rows : kCafJacobiRows;
  return sizeof(CafState) + sizeof(double) * (7 * rows + rows * rows + jacobi * jacobi) + rows;
}

BYZCCL_HD inline CafScratch caf_scratch_at(int n, void* memory) {
  const std::size_t jacobi = n < kCafJacobiRows ? n : kCafJacobiRows;
  CafScratch scratch;
  scratch.state = static_cast<CafState*>(memory);
  scratch.c = reinterpret_cast<double*>(scratch.state + 1);
  scratch.a = scratch.c + n;
  scratch.pull = scratch.a + n;
  scratch.root = scratch.pull + n;
  scratch.projection = scratch.root + n;
  scratch.v = scratch.projection + n;
  scratch.next = scratch.v + n;
  scratch.matrix = scratch.next + n;
  scratch.turned = scratch.matrix + static_cast<std::size_t>(n) * n;
  scratch.rows = reinterpret_cast<std::uint8_t*>(scratch.turned + jacobi * jacobi);
  return scratch;
}

/// A line of D, scaled by `unit`. Entries between unbroken rows are finite if D comes from real
/// vectors. Otherwise infinity is clamped to the largest double, so that no weight becomes NaN.
struct CafLine {
  const double* entries;
  double unit;

  BYZCCL_HD double operator[](int j) const {
    constexpr double kLargest = std::numeric_limits<double>::max();
    return exact_mul(unit, entries[j] < kLargest ? entries[j] : kLargest);
  }
};

BYZCCL_HD inline CafLine caf_line(int n, const double* D, const CafScratch& s, int i) {
  return {D + static_cast<std::size_t>(i) * n, s.state->unit};
}

/// The scaled G_ij, given line i of D.
BYZCCL_HD inline double gram_entry(const CafScratch& s, int i, int j, CafLine line) {
  return mix_gram(s.pull[i], s.pull[j], s.state->S, line[j]);
}

/// Computes the weights a and the matrix of the rows with c > 0.
template <class Team>
BYZCCL_HD void weigh_covariance(Team team, int n, const double* D, const CafScratch& s) {
  CafState* state = s.state;
  team.for_each(n, [=](int i) {
    s.a[i] = exact_div(s.c[i], state->sum);
    s.root[i] = exact_sqrt(s.a[i]);
  });
  team.for_each(
      n, [=](int i) { s.pull[i] = s.c[i] > 0 ? mix_pull(caf_line(n, D, s, i), s.a, n) : 0; });
  team.once([=] {
    state->S = mix_spread(s.pull, s.a, n);
    state->rows = 0;
    for (int i = 0; i < n; ++i) {
      if (s.c[i] > 0) s.rows[state->rows++] = static_cast<std::uint8_t>(i);
    }
  });
  const int rows = state->rows;
  team.for_each(rows * rows, [=](int item) {
    const int i = s.rows[item / rows];
    const int j = s.rows[item % rows];
    const double gram = gram_entry(s, i, j, caf_line(n, D, s, i));
    // Multiply by the smaller index's root first, so that the matrix is bitwise symmetric.
    const double first = i < j ? s.root[i] : s.root[j];
    const double second = i < j ? s.root[j] : s.root[i];
    s.matrix[item] = exact_mul(exact_mul(first, gram), second);
  });
}

/// Computes the top eigenvalue lambda and its eigenvector v.
template <class Team>
BYZCCL_HD void find_top_pair(Team team, const CafScratch& s) {
  CafState* state = s.state;
  const int rows = state->rows;
  if (rows <= kCafJacobiRows) {
    team.once([=] {
      const int top = diagonalise(s.matrix, s.turned, rows);
      state->lambda = s.matrix[top * rows + top];
      for (int i = 0; i < rows; ++i) s.v[i] = s.turned[i * rows + top];
    });
    return;
  }
  team.once([=] {
    const std::size_t start = static_cast<std::size_t>(largest_diagonal(s.matrix, rows));
    for (int i = 0; i < rows; ++i) s.next[i] = s.matrix[start * rows + i];
    state->norm = exact_sqrt(inner_product(s.next, s.next, rows));
  });
  for (int step = 0; step < kCafPowerSteps; ++step) {
    team.for_each(rows,
                  [=](int i) { s.v[i] = state->norm > 0 ? exact_div(s.next[i], state->norm) : 0; });
    sum_lines(
        team, rows, rows,
        [=](int i, int j) {
          return exact_mul(s.matrix[static_cast<std::size_t>(j) * rows + i], s.v[j]);
        },
        [=](int i, double sum) { s.next[i] = sum; });
    team.once([=] {
      state->norm = exact_sqrt(inner_product(s.next, s.next, rows));
      state->lambda = inner_product(s.v, s.next, rows);
    });
  }
}

/// Ends the round: keeps a if its variance is the least so far, and lowers c by the squared
/// projections t_i on the top direction. Those are taken from G: p_i = sum_j G_ij sqrt(a_j) v_j,
/// t_i = p_i^2 / lambda. That is lambda v_i^2 / a_i if v is exact, and holds for tiny a_i too.
BYZCCL_HD inline void end_round(const Plan& plan, const Decision& decision, const CafScratch& s) {
  const int n = plan.n;
  CafState* state = s.state;
  const double lambda = state->lambda > 0 ? state->lambda : 0;
  if (lambda < state->smallest) {
    state->smallest = lambda;
    for (int i = 0; i < n; ++i) decision.weights[i] = s.a[i];
  }
  double most = 0;
  for (int k = 0; k < state->rows; ++k) {
    const double t = exact_mul(s.projection[s.rows[k]], s.projection[s.rows[k]]);
    if (t > most) most = t;
  }
  state->finished =
      plan.f == 0 || lambda <= exact_mul(kCafNoVariance, state->largest) || !(most > 0);
  if (state->finished) return;
  state->sum = 0;
  for (int i = 0; i < n; ++i) {
    if (s.c[i] > 0) {
      const double t = exact_mul(s.projection[i], s.projection[i]);
      s.c[i] = exact_mul(s.c[i], exact_sub(1, exact_div(t, most)));
    }
    state->sum = exact_add(state->sum, s.c[i]);
  }
  state->finished = state->sum <= n - 2 * plan.f;
}

struct Caf : DistanceRule {
  static constexpr std::array kParameters{required_f()};
  static constexpr RuleInfo kInfo{
      .name = "caf",
      .bound = kHonestMajority,
      .advice = "vectors lose weight along the direction of largest variance; for f near n / 2",
      .summary = "A weighted mean: vectors lose weight along the direction of largest variance.",
      .details =
          "Allouah, Guerraoui, Stephan, \"Towards Trustworthy Federated Learning with Untrusted "
          "Participants\", ICML 2025.",
      .parameters = kParameters};

  BYZCCL_HD static std::size_t scratch_bytes(const Plan& plan) { return caf_bytes(plan.n); }

  /// A row's score is its reach.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const CafScratch s = caf_scratch_at(n, in.scratch);
    CafState* state = s.state;
    team.for_each(n, [=](int i) {
      s.c[i] = decision.broken[i] ? 0 : 1;
      s.pull[i] = 0;
      for (int j = 0; j < n && !decision.broken[i]; ++j) {
        const double distance = in.D[static_cast<std::size_t>(i) * n + j];
        if (!decision.broken[j] && distance > s.pull[i]) s.pull[i] = distance;
      }
    });
    team.once([=] {
      *state = {};
      state->smallest = kInfinity;
      for (int i = 0; i < n; ++i) {
        state->sum = exact_add(state->sum, s.c[i]);
        if (s.pull[i] > state->largest) state->largest = s.pull[i];
      }
      state->unit = unit_for(state->largest);
      state->largest = CafLine{&state->largest, state->unit}[0];
    });
    while (!state->finished) {
      weigh_covariance(team, n, in.D, s);
      find_top_pair(team, s);
      team.for_each(n, [=](int i) {
        double sum = 0;
        for (int k = 0; k < state->rows && s.c[i] > 0; ++k) {
          const int j = s.rows[k];
          const double gram = gram_entry(s, i, j, caf_line(n, in.D, s, i));
          sum = exact_add(sum, exact_mul(gram, exact_mul(s.root[j], s.v[k])));
        }
        s.projection[i] = sum;
      });
      team.once([=] { end_round(plan, decision, s); });
    }
  }
};

}  // namespace byzccl::rules
