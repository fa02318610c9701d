// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/vectors.hpp"

#include <algorithm>
#include <byzccl/aggregate.hpp>
#include <byzccl/attack.hpp>
#include <byzccl/history_filter.hpp>
#include <byzccl/rule.hpp>
#include <cmath>
#include <cstring>

namespace byzccl::bench {
namespace {

using Values = std::vector<double>;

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

Vector encode(const Values& values, DType dtype) {
  Vector vector(values.size() * size_of(dtype));
  with_dtype(dtype, [&]<class T>(Type<T>) {
    T* const to = reinterpret_cast<T*>(vector.data());
    for (std::size_t c = 0; c < values.size(); ++c)
      to[c] = narrow<T>(static_cast<Compute<T>>(values[c]));
  });
  return vector;
}

Values decode(const Vector& vector, DType dtype) {
  Values values(vector.size() / size_of(dtype));
  with_dtype(dtype, [&]<class T>(Type<T>) {
    const T* const from = reinterpret_cast<const T*>(vector.data());
    for (std::size_t c = 0; c < values.size(); ++c) values[c] = widen(from[c]);
  });
  return values;
}

std::vector<const void*> pointers(const std::vector<Vector>& x) {
  std::vector<const void*> rows;
  rows.reserve(x.size());
  for (const Vector& vector : x) rows.push_back(vector.data());
  return rows;
}

Vector honest_period(DType dtype, std::int64_t d, int rank) {
  Values values(static_cast<std::size_t>(std::min(d, kPeriod)));
  for (std::int64_t c = 0; c < std::ssize(values); ++c) values[c] = value_of(rank, c);
  return encode(values, dtype);
}

/// Returns a short vector that stands for `period` repeated over d columns, and begins like it.
///
/// A rule decides by sums of squares, to which one period times 2^j contributes exactly as much as
/// 4^j periods. Every power up to the largest occurs one to four times. Neighbouring columns then
/// differ little in scale, so that float32 still adds their squares without rounding.
Values condense(const Values& period, std::int64_t d) {
  Values row;
  double scale = 1;
  const auto append = [&](std::int64_t columns) {
    for (std::int64_t c = 0; c < columns; ++c) row.push_back(scale * period[c % kPeriod]);
  };
  std::int64_t periods = d / kPeriod;
  std::int64_t rest = d % kPeriod;
  do {
    const std::int64_t copies = periods == 0 ? 0 : (periods - 1) % 4 + 1;
    append(copies * kPeriod + rest);
    periods = (periods - copies) / 4;
    rest = 0;
    scale *= 2;
  } while (periods > 0);
  return row;
}

/// The CPU's decision, and one period of its result.
struct OnHost {
  Report report;
  Vector result;
};

OnHost aggregate_on_host(const Options& options, const std::vector<Vector>& periods, DType dtype,
                         std::int64_t d, std::int64_t step) {
  // The rules compute in this type anyway, and the scaled periods could overflow float16.
  const DType wide = dtype == DType::kFloat64 ? DType::kFloat64 : DType::kFloat32;
  std::vector<Vector> x;
  x.reserve(periods.size());
  for (const Vector& period : periods)
    x.push_back(encode(condense(decode(period, dtype), d), wide));
  Vector out(x.front().size());
  const auto columns = static_cast<std::int64_t>(out.size() / size_of(wide));
  const Rule rule = Rule::parse(options.rule);
  HistoryFilter history;
  const Caller caller{.step = step};
  const Report report =
      options.setting().history
          ? aggregate_with_history(pointers(x), columns, wide, rule, history, out.data(), caller)
          : explain(pointers(x), columns, wide, rule, out.data(), caller);
  out.resize(static_cast<std::size_t>(std::min(d, kPeriod)) * size_of(wide));
  return {report, encode(decode(out, wide), dtype)};
}

/// Whether a decision on sketches agrees with the CPU's exact one as far as it must. Sketches may
/// choose differently among vectors that are about equally far apart.
bool decides_alike(const Options& options, std::int64_t d, const Report& exact,
                   const Report& report) {
  if (exact.failed || report.failed) return exact.failed == report.failed;
  if (std::ssize(report.weights) != options.ranks()) return false;  // Its check has failed.
  const bool stands_out = options.attack == "sign_flip" && d >= 1000;
  double difference = 0;
  for (int rank = 0; rank < options.ranks(); ++rank) {
    const bool attacks = rank >= options.ranks() - options.byzantine;
    difference += report.weights[rank] - exact.weights.at(rank);
    if (attacks && stands_out && exact.weights[rank] == 0 && report.weights[rank] != 0)
      return false;
  }
  return std::abs(difference) <= 0.25;
}

/// Five times the error of a distance that docs/rules.md allows.
constexpr double kWeightError = 1e-4;

bool differ_by_rounding(const Values& weights, const Values& others) {
  const auto is_close = [](double a, double b) { return std::abs(a - b) <= kWeightError; };
  return weights != others && std::ranges::equal(weights, others, is_close);
}

double epsilon_of(DType dtype) {
  if (dtype == DType::kFloat16) return 0x1p-10;
  if (dtype == DType::kBFloat16) return 0x1p-7;
  return dtype == DType::kFloat32 ? 0x1p-23 : 0x1p-52;
}

}  // namespace

Vector make_period(const Options& options, DType dtype, std::int64_t d, int rank) {
  const int honest = options.ranks() - options.byzantine;
  if (rank < honest) return honest_period(dtype, d, rank);
  std::vector<Vector> x;
  x.reserve(honest);
  for (int other = 0; other < honest; ++other) x.push_back(honest_period(dtype, d, other));
  Attack attack = Attack::parse(options.attack);
  if (attack.kind == AttackKind::kSpike && attack.target.value_or(d) < d) *attack.target %= kPeriod;
  Vector period(x.front().size());
  craft(attack, pointers(x), std::min(d, kPeriod), dtype,
        {.n = options.ranks(), .f = options.byzantine, .rank = rank}, period.data());
  return period;
}

Expected::Expected(const Options& options, DType dtype, std::int64_t d, const Report& report)
    : dtype_(dtype) {
  if (d == 0) return;
  std::vector<Vector> periods;
  periods.reserve(options.ranks());
  for (int rank = 0; rank < options.ranks(); ++rank)
    periods.push_back(make_period(options, dtype, d, rank));
  const OnHost exact = aggregate_on_host(options, periods, dtype, d, report.step);
  values_ = decode(exact.result, dtype);
  if (options.algorithm != Algorithm::kSketched || (exact.report.failed && report.failed)) {
    bits_ = exact.result;
    if (!differ_by_rounding(report.weights, exact.report.weights)) return;
    for (const double value : values_)
      allowed_.push_back((kWeightError + epsilon_of(dtype)) * (8 + std::abs(value)));
    return;
  }
  std::ranges::fill(values_, 0);
  if (!decides_alike(options, d, exact.report, report)) {
    allowed_.assign(values_.size(), -1);  // No value is right.
    return;
  }
  allowed_.assign(values_.size(), 1);  // so that terms may underflow
  for (int rank = 0; rank < options.ranks(); ++rank) {
    if (report.weights[rank] == 0) continue;
    const Values x = decode(periods[rank], dtype);
    for (std::size_t c = 0; c < x.size(); ++c) {
      values_[c] += report.weights[rank] * x[c];
      allowed_[c] += std::abs(report.weights[rank] * x[c]);
    }
  }
  for (double& allowed : allowed_) allowed *= (options.ranks() + 1) * epsilon_of(dtype);
}

template <class T>
long long Expected::count_in_period(std::span<const std::byte> got, std::size_t first) const {
  if (!bits_.empty() && std::memcmp(got.data(), &bits_[first * sizeof(T)], got.size()) == 0)
    return 0;
  const T* const elements = reinterpret_cast<const T*>(got.data());
  long long wrong = 0;
  for (std::size_t i = 0; i < got.size() / sizeof(T); ++i) {
    const double value = widen(elements[i]);
    const double expected = values_[first + i];
    const double allowed = allowed_.empty() ? 0 : allowed_[first + i];
    // The rules specify neither the sign of a zero nor the bits of a NaN.
    const bool is_right = std::isfinite(expected)
                              ? std::abs(value - expected) <= allowed
                              : value == expected || (std::isnan(value) && std::isnan(expected));
    if (!is_right) ++wrong;
  }
  return wrong;
}

long long Expected::count_wrong(std::span<const std::byte> got, std::int64_t first) const {
  const std::size_t element = size_of(dtype_);
  long long wrong = 0;
  for (auto column = static_cast<std::size_t>(first % kPeriod); !got.empty(); column = 0) {
    const auto part = got.first(std::min(got.size(), (kPeriod - column) * element));
    wrong += with_dtype(dtype_, [&]<class T>(Type<T>) { return count_in_period<T>(part, column); });
    got = got.subspan(part.size());
  }
  return wrong;
}

}  // namespace byzccl::bench
