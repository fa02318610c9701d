// SPDX-License-Identifier: MIT
#include <byzccl/attack.hpp>
#include <cstddef>
#include <cstdint>

#include "tests/tools/fuzz/expect.hpp"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  expect_round_trip<byzccl::Attack>(data, size);
  return 0;
}
