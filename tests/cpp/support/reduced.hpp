// SPDX-License-Identifier: MIT
// Runs one all-reduce with threads as ranks, for tests that compare results up to rounding.

#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <functional>
#include <limits>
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

}  // namespace byzccl::test
