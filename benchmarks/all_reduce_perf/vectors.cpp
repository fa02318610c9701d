// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/vectors.hpp"

#include <byzccl/aggregate.hpp>
#include <byzccl/attack.hpp>
#include <byzccl/rule.hpp>
#include <cmath>
#include <cstring>
#include <limits>
#include <type_traits>

namespace byzccl::bench {
namespace {

/// The finalizer of MurmurHash3.
std::uint64_t mixed(std::uint64_t z) {
  z = (z ^ z >> 33) * 0xff51afd7ed558ccdu;
  z = (z ^ z >> 33) * 0xc4ceb9fe1a85ec53u;
  return z ^ z >> 33;
}

/// Returns a value in [-8, 8], whose larger component is common to all ranks.
int value_of(int rank, std::int64_t c) {
  const auto column = static_cast<std::uint64_t>(c);
  const int common = static_cast<int>(mixed(column) % 13) - 6;
  return common + static_cast<int>(mixed(column * 257 + static_cast<std::uint64_t>(rank)) % 5) - 2;
}

std::vector<const void*> pointers(const std::vector<Vector>& x) {
  std::vector<const void*> rows;
  for (const Vector& vector : x) rows.push_back(vector.data());
  return rows;
}

Vector aggregate_on_host(const Options& options, const std::vector<Vector>& x, std::int64_t step) {
  Vector out(x.front().size());
  const auto d = static_cast<std::int64_t>(out.size() / size_of(options.dtype));
  const Rule rule = Rule::parse(options.rule);
  if (options.setting().history) {
    HistoryFilter history;
    aggregate_with_history(pointers(x), d, options.dtype, rule, history, out.data(),
                           {.step = step});
  } else {
    aggregate(pointers(x), d, options.dtype, rule, out.data(), {.step = step});
  }
  return out;
}

/// Whether a decision on sketches agrees with the CPU's exact one as far as it must. Sketches may
/// choose differently among vectors that are about equally far apart.
bool decides_alike(const Options& options, const std::vector<Vector>& x, const Report& report) {
  const auto d = static_cast<std::int64_t>(x.front().size() / size_of(options.dtype));
  const Report exact = explain(pointers(x), d, options.dtype, Rule::parse(options.rule), nullptr,
                               {.step = report.step});
  if (exact.failed || report.failed) return exact.failed == report.failed;
  const bool stands_out = options.attack == "sign_flip" && d >= 1000;
  double difference = 0;
  for (int rank = 0; rank < options.ranks(); ++rank) {
    const bool attacks = rank >= options.ranks() - options.byzantine;
    difference += report.weights.at(rank) - exact.weights.at(rank);
    if (attacks && stands_out && exact.weights[rank] == 0 && report.weights[rank] != 0)
      return false;
  }
  return std::abs(difference) <= 0.25;
}

template <class T>
long long count_beyond_rounding(const std::vector<Vector>& x, const Report& report,
                                const Vector& got, std::size_t first) {
  constexpr double kHalfEpsilon = std::is_same_v<T, Float16> ? 0x1p-10 : 0x1p-7;
  constexpr double kEpsilon =
      sizeof(T) == 2 ? kHalfEpsilon : std::numeric_limits<Compute<T>>::epsilon();
  const auto at = [](const Vector& vector, std::size_t column) {
    return static_cast<double>(widen(reinterpret_cast<const T*>(vector.data())[column]));
  };
  long long wrong = 0;
  for (std::size_t column = 0; column < got.size() / sizeof(T); ++column) {
    double sum = 0;
    double magnitude = 1;  // so that terms may underflow
    for (std::size_t rank = 0; rank < x.size(); ++rank) {
      const double weight = report.weights.at(rank);
      const double term = weight == 0 ? 0 : weight * at(x[rank], first + column);
      sum += term;
      magnitude += std::abs(term);
    }
    const double error = std::abs(at(got, column) - sum);
    const double allowed = static_cast<double>(x.size() + 1) * kEpsilon * magnitude;
    wrong += std::isnan(error) ? !report.failed : error > allowed;
  }
  return wrong;
}

}  // namespace

std::vector<Vector> make_vectors(const Options& options, std::int64_t d) {
  const std::size_t bytes = static_cast<std::size_t>(d) * size_of(options.dtype);
  const int honest = options.ranks() - options.byzantine;
  std::vector<Vector> x;
  for (int rank = 0; rank < honest; ++rank) {
    Vector& vector = x.emplace_back(bytes);
    with_dtype(options.dtype, [&](auto type) {
      using T = typename decltype(type)::type;
      T* const to = reinterpret_cast<T*>(vector.data());
      for (std::int64_t c = 0; c < d; ++c)
        to[c] = narrow<T>(static_cast<Compute<T>>(value_of(rank, c)));
    });
  }
  const std::vector<const void*> rows = pointers(x);
  const Attack attack = Attack::parse(options.attack);
  for (int rank = honest; rank < options.ranks(); ++rank) {
    Vector& vector = x.emplace_back(bytes);
    craft(attack, rows, d, options.dtype,
          {.n = options.ranks(), .f = options.byzantine, .rank = rank}, vector.data());
  }
  return x;
}

long long count_wrong(const Options& options, const std::vector<Vector>& x, const Report& report,
                      const Vector& got, std::size_t first) {
  if (got.empty()) return 0;
  const std::size_t element = size_of(options.dtype);
  if (options.algorithm == Algorithm::kSketched) {
    if (!decides_alike(options, x, report)) return static_cast<long long>(got.size() / element);
    return with_dtype(options.dtype, [&]<class T>(Type<T>) {
      return count_beyond_rounding<T>(x, report, got, first);
    });
  }
  const Vector expected = aggregate_on_host(options, x, report.step);
  long long wrong = 0;
  for (std::size_t at = 0; at < got.size(); at += element) {
    wrong += std::memcmp(got.data() + at, expected.data() + first * element + at, element) != 0;
  }
  return wrong;
}

}  // namespace byzccl::bench
