// SPDX-License-Identifier: MIT
// Descriptions of how headers differ, for error messages.

#pragma once

#include <map>
#include <string>
#include <vector>

#include "csrc/collective/agreement/header.hpp"

namespace byzccl::collective {

/// Returns one newline-terminated line for each field in which the headers must agree but do not.
/// If the versions differ, it returns only that line.
std::string find_differences(const std::vector<Header>& headers, int first_rank = 0, int stride = 1,
                             const JobRanks& job_ranks = {});

/// Describes every field that differs among the headers which receivers claim to have got from one
/// rank: "rule mean to rank 0; krum(f=1) to ranks 1, 3". At least two of the claims must differ.
std::string describe_claims(const std::map<int, Header>& claims, const JobRanks& job_ranks = {});

}  // namespace byzccl::collective
