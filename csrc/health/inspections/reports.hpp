// SPDX-License-Identifier: MIT
// An inspection looks at the model in each periodic check, and no step is clean unless it passes.
// Each rank makes a report(), one rank calls merge() on all of them, and each rank passes the
// result to judge(). A merge() changes nothing, so any rank can do it for all.

#pragma once

#include <map>

#include "csrc/health/json.hpp"

namespace byzccl::health {

class Monitor;

/// The results of report(). Ranks that have reported the same may share one object.
using ReportsByRank = std::map<int, const Json*>;

}  // namespace byzccl::health
