// SPDX-License-Identifier: MIT
// Compares a reduce-scatter over `ring` with one over `sharded`, on any kind of device.

#pragma once

#include <byzccl/byzccl.hpp>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "support/ranks.hpp"

namespace byzccl::test {

struct Scatter {
  std::string rule;
  std::int64_t d = 0;
  bool filters = false;  ///< Rank 1 is then an outlier, which the history filter must remove.
  DType dtype = DType::kFloat32;
  int absent = -1;  ///< a rank that does not participate
};

struct Scattered {
  Bytes out;
  Report report;
};

inline Scattered scatter(Communicator& communicator, const Scatter& call) {
  const int rank = communicator.rank();
  const Bytes x = call.filters && rank == 1 ? constant_vector(100, call.d, call.dtype)
                                            : random_vector(rank, call.d, call.dtype);
  Ballot ballot{.vote = {.participates = rank != call.absent}};
  if (call.filters) ballot.history = std::make_shared<HistoryFilter>(1);
  Scattered result{Bytes(x.size() / static_cast<std::size_t>(communicator.size())), {}};
  const Rule rule = Rule::parse(call.rule);
  result.report =
      communicator.reduce_scatter(x.data(), result.out.data(), call.d, call.dtype, rule, ballot)
          .report();
  expect(!call.filters || result.report.filtered == std::vector{1}, "rank 1 was not filtered");
  return result;
}

/// @throws std::runtime_error unless the results and decisions are bitwise identical
inline void expect_same(const std::vector<Scattered>& ring, const std::vector<Scattered>& sharded) {
  for (std::size_t rank = 0; rank < ring.size(); ++rank) {
    expect(ring[rank].out == sharded[rank].out, concat("the result of rank ", rank));
    expect_same_report(ring[rank].report, sharded[rank].report, concat("rank ", rank));
  }
}

}  // namespace byzccl::test
