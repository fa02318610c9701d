// SPDX-License-Identifier: MIT
// Scoped settings for a test: the emulator's number of devices, and environment variables.

#pragma once

#include <chrono>
#include <cstdlib>
#include <utility>

#include "csrc/device/cuda/stream_pair.hpp"
#include "cuda_on_cpu/runtime.hpp"

namespace byzccl::test {

/// Sets the number of devices until the end of a test. Each rank of a new group takes 10 MiB to
/// share, and uses little more than the control block at their beginning.
class Devices {
 public:
  explicit Devices(int count, bool peers_reach = true) {
    cuda_on_cpu::machine() = {.devices = count,
                              .peers_reach = peers_reach,
                              .multiprocessors = 64,
                              .shared_garbage = 64 << 10};
  }
  ~Devices() { cuda_on_cpu::machine() = {}; }
  Devices(const Devices&) = delete;
  Devices& operator=(const Devices&) = delete;
};

/// Sets an environment variable until the end of a test.
class Variable {
 public:
  Variable(const char* name, const char* value) : name_(name) { setenv(name, value, 1); }
  ~Variable() { unsetenv(name_); }
  Variable(const Variable&) = delete;
  Variable& operator=(const Variable&) = delete;

 private:
  const char* const name_;
};

/// Sets BYZCCL_FUSED until the end of a test.
struct Wish : Variable {
  explicit Wish(const char* value) : Variable("BYZCCL_FUSED", value) {}
};

/// Shortens the timeout of the fused kernels' self-test, for a test in which it must expire.
class ShortSelfTest {
 public:
  ShortSelfTest()
      : before_(std::exchange(cuda::self_test_limit(), std::chrono::milliseconds(200))) {}
  ~ShortSelfTest() { cuda::self_test_limit() = before_; }
  ShortSelfTest(const ShortSelfTest&) = delete;
  ShortSelfTest& operator=(const ShortSelfTest&) = delete;

 private:
  const std::chrono::milliseconds before_;
};

}  // namespace byzccl::test
