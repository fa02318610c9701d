// SPDX-License-Identifier: MIT
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#ifdef BYZCCL_WITH_NCCL
#include <nccl.h>
#endif

#include <byzccl/cuda_device.hpp>

namespace byzccl::cuda {
namespace {

/// Queries the driver directly, because cudaDriverGetVersion() initializes CUDA (it calls cuInit),
/// and a process that is forked after that cannot use a GPU.
int driver_version() {
  int version = 0;
  void* const driver = dlopen("libcuda.so.1", RTLD_NOW | RTLD_LOCAL);  // never closed, as in cudart
  if (driver == nullptr) return version;
  using GetVersion = int (*)(int*);
  const auto get = reinterpret_cast<GetVersion>(dlsym(driver, "cuDriverGetVersion"));
  if (get != nullptr) get(&version);
  return version;
}

}  // namespace

Build build() {
  Build found{.compiled_runtime = CUDART_VERSION, .architectures = BYZCCL_CUDA_ARCHITECTURES};
  cudaRuntimeGetVersion(&found.runtime);  // leaves 0 on failure
  found.driver = driver_version();
#ifdef BYZCCL_WITH_NCCL
  found.compiled_nccl = NCCL_VERSION_CODE;
  ncclGetVersion(&found.nccl);
#endif
  return found;
}

}  // namespace byzccl::cuda
