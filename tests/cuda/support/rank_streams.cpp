// SPDX-License-Identifier: MIT
// The version for the device emulator. The GPU version is in tests/cuda/gpu.
#include "tests/cuda/support/rank_streams.hpp"

namespace byzccl::test {

std::vector<std::shared_ptr<CUstream_st>> rank_streams(int n) { return plain_streams(n); }

}  // namespace byzccl::test
