// SPDX-License-Identifier: MIT
// Stream capture in the runtime emulator: which calls it forbids on which threads, and graph
// replay.

#include <cuda_runtime_api.h>

#include <functional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "support/catch.hpp"

namespace byzccl::capture_emulator_test {
namespace {

cudaError_t elsewhere(const std::function<cudaError_t()>& call) {
  cudaError_t result = cudaSuccess;
  std::thread([&] { result = call(); }).join();
  return result;
}

cudaError_t end(cudaStream_t stream) {
  cudaGraph_t graph = nullptr;
  const cudaError_t error = cudaStreamEndCapture(stream, &graph);
  CHECK((graph != nullptr) == (error == cudaSuccess));
  if (graph != nullptr) cudaGraphDestroy(graph);
  return error;
}

TEST_CASE("an unsafe call fails and spoils the captures that forbid it") {
  const cuda::Stream captured;
  const cuda::Stream other;
  cudaEvent_t event;
  cudaEventCreateWithFlags(&event, cudaEventDisableTiming);
  cudaEventRecord(event, other.get());
  cudaStreamSynchronize(other.get());
  const std::vector<std::pair<std::string, std::function<cudaError_t()>>> calls = {
      {"event query", [&] { return cudaEventQuery(event); }},
      {"event wait", [&] { return cudaEventSynchronize(event); }},
      {"stream query", [&] { return cudaStreamQuery(other.get()); }},
      {"stream wait", [&] { return cudaStreamSynchronize(other.get()); }},
      {"memory",
       [] {
         void* memory = nullptr;
         const cudaError_t error = cudaMalloc(&memory, 8);
         return error == cudaSuccess ? cudaFree(memory) : error;
       }},
      {"pinned memory",
       [] {
         void* memory = nullptr;
         const cudaError_t error = cudaHostAlloc(&memory, 8, cudaHostAllocDefault);
         return error == cudaSuccess ? cudaFreeHost(memory) : error;
       }},
      {"a stream",
       [] {
         cudaStream_t made = nullptr;
         const cudaError_t error = cudaStreamCreateWithFlags(&made, cudaStreamNonBlocking);
         return error == cudaSuccess ? cudaStreamDestroy(made) : error;
       }},
  };
  for (const auto& [name, call] : calls) {
    for (const auto mode : {cudaStreamCaptureModeGlobal, cudaStreamCaptureModeThreadLocal,
                            cudaStreamCaptureModeRelaxed}) {
      for (auto own : {cudaStreamCaptureModeGlobal, cudaStreamCaptureModeThreadLocal,
                       cudaStreamCaptureModeRelaxed}) {
        for (const bool same_thread : {false, true}) {
          CAPTURE(name, mode, own, same_thread);
          const bool forbidden = own != cudaStreamCaptureModeRelaxed &&
                                 (same_thread ? mode != cudaStreamCaptureModeRelaxed
                                              : mode == cudaStreamCaptureModeGlobal &&
                                                    own == cudaStreamCaptureModeGlobal);
          REQUIRE(cudaStreamBeginCapture(captured.get(), mode) == cudaSuccess);
          auto in_mode = [&, exchanged = own]() mutable {
            cudaThreadExchangeStreamCaptureMode(&exchanged);
            const cudaError_t error = call();
            cudaThreadExchangeStreamCaptureMode(&exchanged);
            return error;
          };
          const cudaError_t error = same_thread ? in_mode() : elsewhere(in_mode);
          CHECK(error == (forbidden ? cudaErrorStreamCaptureUnsupported : cudaSuccess));
          CHECK(end(captured.get()) ==
                (forbidden ? cudaErrorStreamCaptureInvalidated : cudaSuccess));
        }
      }
    }
  }
  cudaEventDestroy(event);
}

TEST_CASE("a stream that enters a capture must be joined, and only events order the two") {
  const cuda::Stream origin;
  const cuda::Stream other;
  cudaEvent_t event;
  cudaEventCreateWithFlags(&event, cudaEventDisableTiming);
  const auto order = [&](const cuda::Stream& first, const cuda::Stream& then) {
    cudaEventRecord(event, first.get());
    CHECK(cudaStreamWaitEvent(then.get(), event) == cudaSuccess);
  };
  const bool ordered = GENERATE(false, true);
  char value = 0;
  const auto fork = [&] {
    cudaStreamBeginCapture(origin.get(), cudaStreamCaptureModeThreadLocal);
    order(origin, other);
    cudaMemsetAsync(&value, 1, 1, origin.get());
    if (ordered) order(origin, other);
    cudaMemsetAsync(&value, 2, 1, other.get());
  };
  fork();
  CHECK(end(other.get()) == cudaErrorStreamCaptureUnmatched);
  CHECK(end(origin.get()) == cudaErrorStreamCaptureUnjoined);
  fork();
  order(other, origin);
  cudaGraph_t graph = nullptr;
  cudaGraphExec_t executable = nullptr;
  REQUIRE(cudaStreamEndCapture(origin.get(), &graph) == cudaSuccess);
  cudaGraphInstantiate(&executable, graph);
  cudaGraphLaunch(executable, other.get());
  CHECK(cudaStreamSynchronize(other.get()) == cudaSuccess);
  CHECK(value == (ordered ? 2 : 1));
  cudaGraphExecDestroy(executable);
  cudaGraphDestroy(graph);
  cudaEventDestroy(event);
  cudaGetLastError();
}

TEST_CASE("no mode allows what a capture contradicts") {
  const cuda::Stream captured;
  const cuda::Stream other;
  cudaEvent_t before;
  cudaEvent_t inside;
  cudaEventCreateWithFlags(&before, cudaEventDisableTiming);
  cudaEventCreateWithFlags(&inside, cudaEventDisableTiming);
  cudaEventRecord(before, other.get());
  auto relaxed = cudaStreamCaptureModeRelaxed;
  cudaThreadExchangeStreamCaptureMode(&relaxed);
  const auto begin = [&] {
    REQUIRE(cudaStreamBeginCapture(captured.get(), cudaStreamCaptureModeGlobal) == cudaSuccess);
  };
  begin();
  CHECK(cudaStreamBeginCapture(captured.get(), cudaStreamCaptureModeGlobal) ==
        cudaErrorIllegalState);
  CHECK(cudaStreamSynchronize(captured.get()) == cudaErrorStreamCaptureUnsupported);
  CHECK(end(captured.get()) == cudaErrorStreamCaptureInvalidated);
  begin();
  CHECK(cudaStreamWaitEvent(captured.get(), before) == cudaErrorStreamCaptureIsolation);
  CHECK(cudaMemsetAsync(&relaxed, 0, 1, captured.get()) == cudaErrorStreamCaptureInvalidated);
  CHECK(end(captured.get()) == cudaErrorStreamCaptureInvalidated);
  begin();
  CHECK(cudaEventRecord(inside, captured.get()) == cudaSuccess);
  CHECK(cudaEventQuery(inside) == cudaErrorCapturedEvent);
  CHECK(elsewhere([&] { return end(captured.get()); }) == cudaErrorStreamCaptureWrongThread);
  CHECK(end(captured.get()) == cudaSuccess);
  CHECK(end(captured.get()) == cudaErrorIllegalState);
  cudaThreadExchangeStreamCaptureMode(&relaxed);
  cudaEventDestroy(before);
  cudaEventDestroy(inside);
  cudaGetLastError();
}

}  // namespace
}  // namespace byzccl::capture_emulator_test
