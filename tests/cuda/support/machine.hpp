// SPDX-License-Identifier: MIT
// Scoped settings for a test: the emulator's number of devices, and environment variables.

#pragma once

#include <chrono>
#include <cstdlib>
#include <utility>

#include "csrc/device/cuda/stream_pair.hpp"
#include "cuda_on_cpu/device.hpp"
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

/// Under TSan, runs one block at a time on fibers until the end of a test. Each synchronization
/// costs TSan time for every lane that exists. It still finds races between streams and hosts, but
/// none within a kernel, which the kernel's own test must cover.
class FewLanes {
 public:
  FewLanes() {
    if (!cuda_on_cpu::kThreadSanitizer) return;
    cuda_on_cpu::device().os_threads = false;
    cuda_on_cpu::device().resident = 1;
  }
  ~FewLanes() { cuda_on_cpu::device() = before_; }
  FewLanes(const FewLanes&) = delete;
  FewLanes& operator=(const FewLanes&) = delete;

 private:
  const cuda_on_cpu::Device before_ = cuda_on_cpu::device();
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
