// SPDX-License-Identifier: MIT
// For the device emulator; tests/cuda/gpu has those for a GPU.
#include "tests/cuda/support/rank_streams.hpp"

namespace byzccl::test {

std::vector<std::shared_ptr<CUstream_st>> rank_streams(int n) { return plain_streams(n); }

}  // namespace byzccl::test
