// SPDX-License-Identifier: MIT
// The division of a job into groups that reduce at the same time.

#pragma once

#include <vector>

namespace byzccl::bench {

/// Returns the group of each process. As in nccl-tests, NCCL_TESTS_SPLIT gives an operation on the
/// process's rank, such as "MOD 8", and NCCL_TESTS_SPLIT_MASK a hexadecimal mask. Without them,
/// all are in group 0.
/// @throws InvalidArgument if a variable is malformed, or the groups differ in size
std::vector<int> groups_of_processes(int processes);

}  // namespace byzccl::bench
