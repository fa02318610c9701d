// SPDX-License-Identifier: MIT
// What a watch writes to the run log. docs/reference/run_log.md lists the fields.

#pragma once

#include <byzccl/health.hpp>
#include <cstdint>
#include <string>

#include "csrc/health/json.hpp"
#include "csrc/health/suspects/observation.hpp"
#include "csrc/health/suspects/voters.hpp"

namespace byzccl::health {

/// Reads a policy as the log and Python name it: "warn", "ignore" or "raise".
/// @throws InvalidArgument
WatchOptions::Policy parse_policy(const std::string& text);

/// Returns the fields of the entry that precedes the first step.
Json start_fields(const std::string& rule, bool is_enforced, const WatchOptions& options,
                  const Voters& voters);
Json step_fields(std::int64_t step, const Observation& sights, watch::Reports reports);

/// It has the field names of Python's RankRecord.
void to_json(Json& json, const RankRecord& record);

}  // namespace byzccl::health
