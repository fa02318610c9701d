// SPDX-License-Identifier: MIT
// The right result of a call: the one that ranks get if all are honest.

#pragma once

#include <byzccl/report.hpp>
#include <cstdint>
#include <vector>

#include "support/ranks.hpp"
#include "tests/tools/simulator/scenario.hpp"

namespace byzccl::test {

struct Reduction {
  std::vector<Bytes> out;  // [adds]
  Report report;
};

/// The reductions [parts] of what each rank has [ranks, adds], in the communicator's step `step`:
/// by aggregate(), or for several adds, parts, voters or sketches by an exchange among honest
/// ranks.
std::vector<Reduction> reductions_of(const Call& call,
                                     const std::vector<std::vector<Bytes>>& vectors,
                                     std::int64_t step, const CommunicatorOptions& options);

/// The vectors that `rank` must hold in the end if it brought `given`.
std::vector<Bytes> expected_at(int rank, int n, const Call& call, const Reduction& result,
                               const std::vector<Bytes>& given);

}  // namespace byzccl::test
