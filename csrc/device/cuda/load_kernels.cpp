// SPDX-License-Identifier: MIT
// The runtime cannot list a library's kernels, and most of ours are template instances. The code
// that nvcc generates registers each kernel when the library is loaded, so the linker routes those
// calls through this file (--wrap in kernels/CMakeLists.txt).

#include <byzccl/cuda_device.hpp>

#include "csrc/device/cuda/owners.hpp"

#ifdef BYZCCL_WRAPS_REGISTRATION

#include <vector>

namespace {

/// Only static initializers write to it.
std::vector<const void*>& registered_kernels() {
  static auto& kernels = *new std::vector<const void*>;
  return kernels;
}

}  // namespace

// NOLINTBEGIN(bugprone-reserved-identifier): the linker prescribes the names.
extern "C" void __real___cudaRegisterFunction(void**, const char*, char*, const char*, int, uint3*,
                                              uint3*, dim3*, dim3*, int*);

extern "C" __attribute__((visibility("hidden"))) void __wrap___cudaRegisterFunction(
    void** module, const char* kernel, char* symbol, const char* name, int thread_limit,
    uint3* thread, uint3* block, dim3* block_size, dim3* grid_size, int* warp_size) {
  registered_kernels().push_back(kernel);
  __real___cudaRegisterFunction(module, kernel, symbol, name, thread_limit, thread, block,
                                block_size, grid_size, warp_size);
}
// NOLINTEND(bugprone-reserved-identifier)

std::size_t byzccl::cuda::load_kernels() {
  const BesideCaptures beside;
  for (const void* const kernel : registered_kernels()) {
    cudaFuncAttributes attributes{};
    check(cudaFuncGetAttributes(&attributes, kernel), "loading byzccl's kernels");
  }
  return registered_kernels().size();
}

#else

// Without nvcc, kernels are host functions and need no loading.
std::size_t byzccl::cuda::load_kernels() { return 0; }

#endif
