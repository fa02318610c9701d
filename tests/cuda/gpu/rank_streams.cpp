// SPDX-License-Identifier: MIT
#include "tests/cuda/support/rank_streams.hpp"

#include <cuda.h>

#include <byzccl/error.hpp>
#include <cstdio>
#include <mutex>

namespace byzccl::test {
namespace {

/// Looks up a driver function by name, or returns null. The driver is not linked, because the
/// program could then not start on a machine without one.
template <class Function>
Function* driver_function(const char* name) {
  constexpr unsigned kVersion = 12040;  // the first version with green contexts
  void* found = nullptr;
  cudaDriverEntryPointQueryResult result{};
  const cudaError_t error =
      cudaGetDriverEntryPointByVersion(name, &found, kVersion, cudaEnableDefault, &result);
  if (error != cudaSuccess || result != cudaDriverEntryPointSuccess) {
    cudaGetLastError();
    return nullptr;
  }
  return reinterpret_cast<Function*>(found);
}

void check(CUresult result, const char* call) {
  if (result != CUDA_SUCCESS) throw CudaError(concat(call, " failed: ", static_cast<int>(result)));
}

struct GreenContexts {
  decltype(&cuDeviceGetDevResource) resource =
      driver_function<decltype(cuDeviceGetDevResource)>("cuDeviceGetDevResource");
  decltype(&cuDevSmResourceSplitByCount) split =
      driver_function<decltype(cuDevSmResourceSplitByCount)>("cuDevSmResourceSplitByCount");
  decltype(&cuDevResourceGenerateDesc) describe =
      driver_function<decltype(cuDevResourceGenerateDesc)>("cuDevResourceGenerateDesc");
  decltype(&cuGreenCtxCreate) create =
      driver_function<decltype(cuGreenCtxCreate)>("cuGreenCtxCreate");
  decltype(&cuGreenCtxDestroy) destroy =
      driver_function<decltype(cuGreenCtxDestroy)>("cuGreenCtxDestroy");
  decltype(&cuGreenCtxStreamCreate) make_stream =
      driver_function<decltype(cuGreenCtxStreamCreate)>("cuGreenCtxStreamCreate");

  bool are_there() const {
    return resource != nullptr && split != nullptr && describe != nullptr && create != nullptr &&
           destroy != nullptr && make_stream != nullptr;
  }
};

/// Splits the device's SMs into n equal parts, or fewer if it has too few SMs.
std::vector<CUdevResource> parts_of_device(const GreenContexts& driver, unsigned n) {
  CUdevResource all{};
  check(driver.resource(cuda::current_device(), &all, CU_DEV_RESOURCE_TYPE_SM),
        "cuDeviceGetDevResource");
  std::vector<CUdevResource> parts(n);
  unsigned count = n;
  const CUresult result =
      driver.split(parts.data(), &count, &all, nullptr,
                   CU_DEV_SM_RESOURCE_SPLIT_IGNORE_SM_COSCHEDULING, all.sm.smCount / n);
  parts.resize(result == CUDA_SUCCESS ? count : 0);
  return parts;
}

std::shared_ptr<CUstream_st> stream_on(const GreenContexts& driver, CUdevResource& part) {
  CUdevResourceDesc description{};
  check(driver.describe(&description, &part, 1), "cuDevResourceGenerateDesc");
  CUgreenCtx context{};
  check(driver.create(&context, description, cuda::current_device(), CU_GREEN_CTX_DEFAULT_STREAM),
        "cuGreenCtxCreate");
  const std::shared_ptr<void> owner(context, [destroy = driver.destroy](void* owned) {
    destroy(static_cast<CUgreenCtx>(owned));
  });
  CUstream stream{};
  check(driver.make_stream(&stream, context, CU_STREAM_NON_BLOCKING, 0), "cuGreenCtxStreamCreate");
  return {stream, [owner](cudaStream_t made) { cudaStreamDestroy(made); }};
}

}  // namespace

std::vector<std::shared_ptr<CUstream_st>> rank_streams(int n) {
  cuda::check(cudaFree(nullptr), "cudaFree");  // creates the primary context for the green contexts
  const GreenContexts driver;
  std::vector<CUdevResource> parts;
  if (driver.are_there()) parts = parts_of_device(driver, static_cast<unsigned>(n));
  if (parts.size() != static_cast<std::size_t>(n)) {
    static std::once_flag said;
    std::call_once(said, [] { std::printf("ranks share all multiprocessors of the device\n"); });
    return plain_streams(n);
  }
  std::vector<std::shared_ptr<CUstream_st>> streams;
  for (CUdevResource& part : parts) streams.push_back(stream_on(driver, part));
  return streams;
}

}  // namespace byzccl::test
