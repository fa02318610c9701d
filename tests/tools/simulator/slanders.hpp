// SPDX-License-Identifier: MIT
// Lies about other ranks, in echoes and on the control path.

#pragma once

#include <vector>

#include "tests/tools/simulator/faults.hpp"

namespace byzccl::test {

std::vector<Fault> slanders();

}  // namespace byzccl::test
