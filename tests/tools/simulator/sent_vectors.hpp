// SPDX-License-Identifier: MIT
// The vectors that a reduction was over, if each rank used the messages as they came.

#pragma once

#include <set>
#include <vector>

#include "tests/tools/simulator/promises.hpp"

namespace byzccl::test {

/// The vectors [n, adds] of call `step`, as the honest ranks got them. Those of bad ranks are put
/// together from their messages, unless ranks check these.
std::vector<std::vector<Bytes>> sent_vectors(const Scenario& scenario, const Play& play, int step);

/// The acts of bad ranks up to call `step`, besides changes to their own vectors.
std::set<Deed> deeds(const Scenario& scenario, const Play& play, int step);

}  // namespace byzccl::test
