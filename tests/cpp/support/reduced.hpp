// SPDX-License-Identifier: MIT
// Runs one call with threads as ranks, and returns its result or its errors.

#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <functional>
#include <limits>
#include <string>
#include <vector>

#include "support/ranks.hpp"
#include "support/vectors.hpp"

namespace byzccl::test {

/// The largest difference of two elements; infinite if one is NaN.
inline double largest_difference(const Bytes& a, const Bytes& b, DType dtype) {
  const std::vector<double> x = unpack(a, dtype);
  const std::vector<double> y = unpack(b, dtype);
  expect(x.size() == y.size(), "the lengths differ");
  double worst = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    const double difference = std::abs(x[i] - y[i]);
    worst = std::isnan(difference) ? std::numeric_limits<double>::infinity()
                                   : std::max(worst, difference);
  }
  return worst;
}

/// The largest error from rounding a number below 2 to `dtype`.
inline double rounding_of(DType dtype) { return half_ulp(1.5, dtype); }

/// Reduces x [ranks] in `adds` buckets of nearly equal length, and returns rank 0's result.
/// @throws std::runtime_error unless all ranks have a bitwise identical result and report
inline Expected reduce_together(std::vector<Bytes> x, DType dtype, const Rule& rule,
                                const CommunicatorOptions& options, int adds = 1,
                                const std::function<Ballot(int rank)>& ballot = nullptr) {
  std::vector<Report> reports(x.size());
  run(static_cast<int>(x.size()), options, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    const auto size = static_cast<std::int64_t>(size_of(dtype));
    const std::int64_t d = std::ssize(x[rank]) / size;
    Exchange exchange = communicator.begin(rule, ballot ? ballot(rank) : Ballot());
    for (int add = 0; add < adds; ++add) {
      const std::int64_t begin = d * add / adds;
      exchange.add(x[rank].data() + begin * size, d * (add + 1) / adds - begin, dtype);
    }
    reports[rank] = exchange.finish().report();
  });
  for (std::size_t rank = 1; rank < x.size(); ++rank) {
    expect(x[rank] == x[0], concat("rank ", rank, " has other bits than rank 0"));
    expect_same_report(reports[rank], reports[0], concat("rank ", rank));
    expect(reports[rank].zeros == reports[0].zeros, concat("rank ", rank, ": zeros"));
  }
  return {x[0], reports[0]};
}

/// Runs `call` on each of n ranks, with float32 x [1000], and returns their errors; "" for none.
/// @throws std::runtime_error if a failed call changes x, or the next call does not work
template <class Kind>
std::vector<std::string> errors_of(int n,
                                   const std::function<Pending(Communicator&, Bytes& x)>& call) {
  constexpr DType kFloat = DType::kFloat32;
  std::vector<std::string> errors(static_cast<std::size_t>(n));
  run(n, {}, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    Bytes x = random_vector(rank, 1000, kFloat);
    errors[rank] = message_of<Kind>([&] { call(communicator, x).wait(); });
    expect(errors[rank].empty() || x == random_vector(rank, 1000, kFloat), "a vector changed");
    x = constant_vector(rank, 9, kFloat);
    communicator.all_reduce(x.data(), 9, kFloat, Rule()).wait();
    expect(x == constant_vector((n - 1) / 2.0, 9, kFloat), "the communicator is not usable");
  });
  return errors;
}

}  // namespace byzccl::test
