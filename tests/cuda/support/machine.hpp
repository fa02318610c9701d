// SPDX-License-Identifier: MIT
// The machine on which a test runs: how many devices the emulator has, and what the environment
// says.

#pragma once

#include <cstdlib>

#include "cuda_on_cpu/runtime.hpp"

namespace byzccl::test {

/// That many devices, until the end of a test.
class Devices {
 public:
  explicit Devices(int count, bool peers_reach = true) {
    cuda_on_cpu::machine() = {.devices = count, .peers_reach = peers_reach};
  }
  ~Devices() { cuda_on_cpu::machine() = {}; }
  Devices(const Devices&) = delete;
  Devices& operator=(const Devices&) = delete;
};

/// BYZCCL_FUSED, until the end of a test.
class Wish {
 public:
  explicit Wish(const char* value) { setenv("BYZCCL_FUSED", value, 1); }
  ~Wish() { unsetenv("BYZCCL_FUSED"); }
  Wish(const Wish&) = delete;
  Wish& operator=(const Wish&) = delete;
};

}  // namespace byzccl::test
