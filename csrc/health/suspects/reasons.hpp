// SPDX-License-Identifier: MIT
// Says why a rank is a suspect. Each reason is the rest of a sentence about the rank.

#pragma once

#include <byzccl/health.hpp>
#include <byzccl/order_test.hpp>
#include <string>
#include <vector>

#include "csrc/health/suspects/suspicion.hpp"

namespace byzccl::health {

/// Returns a text such as "rank 5 (node-17 GPU-ab12cd34)", with the rank's number in the job.
std::string name_of(const RankRecord& record);

/// Explains a cause other than kOrder, and names the parameter if that is known.
std::string reason_for(Suspicion::Cause cause, const RankRecord& record, const Limits& limits);
/// Explains why a rank is not an outlier by mere chance.
std::string reason_for(const Spell& spell);
/// @param buckets  the names of the buckets of all reports of the step
std::string reason_for(const OrderTest::Finding& finding, const std::vector<std::string>& buckets);

}  // namespace byzccl::health
