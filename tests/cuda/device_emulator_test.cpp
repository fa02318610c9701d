// SPDX-License-Identifier: MIT
// Tests of the device emulator itself: the errors that it must detect.

#include <cuda_pipeline_primitives.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <string>
#include <thread>
#include <vector>

#include "cuda_on_cpu/device.hpp"
#include "cuda_on_cpu/run_kernel.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "kernels/device/elements.cuh"
#include "kernels/device/flag.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/shared_memory.cuh"
#include "support/catch.hpp"

namespace byzccl::kernels::device_emulator_test {
namespace {

using cuda_on_cpu::device;
using cuda_on_cpu::DeviceError;
using test::each_way;
using test::run_kernel;

constexpr int kThreads = 96;

struct Copied {
  Pack<int, 4> values[kThreads];
};

// A lane's copies complete only when it waits for them. Other lanes see them after a barrier.
__global__ void copy_and_reverse(const Pack<int, 4>* from, int behind, int* to) {
  auto& shared = shared_memory<Copied>();
  __pipeline_memcpy_async(&shared.values[threadIdx.x], from + threadIdx.x, 16);
  __pipeline_commit();
  if (behind == 0) __pipeline_wait_prior(0);
  if (behind == 1) __pipeline_wait_prior(1);
  __syncthreads();
  to[threadIdx.x] = shared.values[blockDim.x - 1 - threadIdx.x].value[3];
}

TEST_CASE("an asynchronous copy comes where it is awaited") {
  std::vector<Pack<int, 4>> from(kThreads);
  for (int i = 0; i < kThreads; ++i) from[i] = {{0, 0, 0, i}};
  std::vector<int> to(kThreads);
  each_way([&] {
    run_kernel({1, kThreads, sizeof(Copied)}, copy_and_reverse, from.data(), 0, to.data());
    for (int i = 0; i < kThreads; ++i) CHECK(to[i] == kThreads - 1 - i);
    run_kernel({1, kThreads, sizeof(Copied)}, copy_and_reverse, from.data(), 1, to.data());
    CHECK(std::count(to.begin(), to.end(), static_cast<int>(0xcdcdcdcdu)) == kThreads);
  });
}

__global__ void copy_unaligned(const char* from) {
  auto& shared = shared_memory<Copied>();
  __pipeline_memcpy_async(&shared.values[0], from, 16);
}

TEST_CASE("an asynchronous copy of what is not aligned is an error") {
  alignas(16) char from[32] = {};
  each_way([&] {
    CHECK_THROWS_AS(run_kernel({1, 32, sizeof(Copied)}, copy_unaligned, from + 4), DeviceError);
  });
}

__global__ void do_nothing() {}

__global__ void leave_early(int* out) {
  if (threadIdx.x == 5) return;
  __syncthreads();
  *out = 1;
}

__global__ void part_ways(int* out) {
  if (threadIdx.x < 7) {
    __syncthreads();
  } else {
    __syncthreads();
  }
  *out = 1;
}

__global__ void wait_for_nobody(unsigned* flag) {
  while (SystemFlag(*flag).load(::cuda::memory_order_acquire) == 0) back_off();
}

__global__ void take_too_much(int* out) { *out = shared_memory<Copied>().values[0].value[0]; }

__global__ void leave_lanes_out(int* out) { *out = __shfl_xor_sync(0xffffu, 1, 1); }

TEST_CASE("what hangs or breaks a GPU is an error") {
  int out = 0;
  unsigned flag = 0;
  device().patience = std::chrono::seconds(1);
  CHECK_THROWS_AS(run_kernel({2, 32, 0}, leave_early, &out), DeviceError);
  if (!device().os_threads) {  // only fibers detect barriers at different source locations
    CHECK_THROWS_AS(run_kernel({2, 32, 0}, part_ways, &out), DeviceError);
  }
  CHECK_THROWS_AS(run_kernel({1, 32, 0}, wait_for_nobody, &flag), DeviceError);
  CHECK_THROWS_AS(run_kernel({1, 32, sizeof(Copied) - 1}, take_too_much, &out), DeviceError);
  CHECK_THROWS_AS(run_kernel({1, 32, 0}, leave_lanes_out, &out), DeviceError);
  CHECK_THROWS_AS(run_kernel({1, 1025, 0}, do_nothing), DeviceError);
  CHECK_THROWS_AS(run_kernel({1, 32, 50'000}, do_nothing), DeviceError);
  device() = {};
}

// -------------------------------------------------------------------------------------------------
// runtime

void sleep_a_little(void*) { std::this_thread::sleep_for(std::chrono::milliseconds(20)); }

TEST_CASE("streams work in order, and events order streams") {
  cudaStream_t first, second;
  cudaEvent_t event;
  REQUIRE(cudaStreamCreateWithFlags(&first, cudaStreamNonBlocking) == cudaSuccess);
  REQUIRE(cudaStreamCreateWithFlags(&second, cudaStreamNonBlocking) == cudaSuccess);
  REQUIRE(cudaEventCreateWithFlags(&event, cudaEventDisableTiming) == cudaSuccess);
  void* memory = nullptr;
  REQUIRE(cudaMallocAsync(&memory, 8, first) == cudaSuccess);
  std::uint64_t in = 7;
  std::uint64_t out = 0;
  cudaLaunchHostFunc(first, sleep_a_little, nullptr);
  cudaMemcpyAsync(memory, &in, 8, cudaMemcpyHostToDevice, first);
  cudaEventRecord(event, first);
  CHECK(cudaEventQuery(event) == cudaErrorNotReady);
  CHECK(cudaStreamQuery(first) == cudaErrorNotReady);
  CHECK(cudaGetLastError() == cudaErrorNotReady);
  cudaStreamWaitEvent(second, event);
  cudaMemcpyAsync(&out, memory, 8, cudaMemcpyDeviceToHost, second);
  CHECK(cudaStreamSynchronize(second) == cudaSuccess);
  CHECK(out == 7);
  CHECK(cudaEventSynchronize(event) == cudaSuccess);
  cudaMemsetAsync(memory, 0, 8, second);
  cudaFreeAsync(memory, second);
  CHECK(cudaEventDestroy(event) == cudaSuccess);
  CHECK(cudaStreamDestroy(first) == cudaSuccess);
  CHECK(cudaStreamDestroy(second) == cudaSuccess);
  CHECK(cudaStreamDestroy(second) == cudaErrorInvalidResourceHandle);
  CHECK(cudaGetLastError() == cudaErrorInvalidResourceHandle);
  CHECK(cudaGetLastError() == cudaSuccess);
}

TEST_CASE("a failure stays with its stream, and who waits on it goes on") {
  device().patience = std::chrono::seconds(1);
  cudaStream_t stream;
  cudaEvent_t event;
  REQUIRE(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking) == cudaSuccess);
  REQUIRE(cudaEventCreateWithFlags(&event, cudaEventDisableTiming) == cudaSuccess);
  int out = 0;
  launch("leave_early", leave_early, {.blocks = 1, .threads = 32}, stream, &out);
  cudaEventRecord(event, stream);
  CHECK(cudaEventSynchronize(event) == cudaSuccess);
  CHECK(cudaStreamSynchronize(stream) == cudaErrorLaunchFailure);
  CHECK(cudaGetLastError() == cudaErrorLaunchFailure);
  CHECK_THROWS_AS(launch("again", leave_early, {.threads = 32}, stream, &out), CudaError);
  CHECK(cudaGetLastError() == cudaSuccess);
  cudaEventDestroy(event);
  cudaStreamDestroy(stream);
  device() = {};
}

TEST_CASE("what no GPU of today can do is refused") {
  int out = 0;
  const auto refused = [&](const LaunchShape& shape) {
    CHECK_THROWS_AS(launch("refused", leave_early, shape, nullptr, &out), CudaError);
    CHECK(cudaGetLastError() == cudaSuccess);
  };
  refused({.threads = 0});
  refused({.threads = 1025});
  refused({.blocks = 0, .threads = 32});
  refused({.blocks = kMaxBlocks + 1, .threads = 32});
  refused({.threads = 32, .shared = (48 << 10) + 1});
  CHECK(cudaMemsetAsync(&out, 0, 0, nullptr) == cudaErrorInvalidValue);
  CHECK(cudaMemcpyAsync(&out, &out, 0, cudaMemcpyDefault, nullptr) == cudaErrorInvalidValue);
  cudaGetLastError();
}

}  // namespace
}  // namespace byzccl::kernels::device_emulator_test
