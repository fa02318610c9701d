// SPDX-License-Identifier: MIT
#include <cuda_runtime_api.h>
#ifdef BYZCCL_WITH_NCCL
#include <nccl.h>
#endif

#include <byzccl/cuda_device.hpp>

#include "csrc/device/cuda/driver.hpp"

namespace byzccl::cuda {

Build build() {
  Build found{.compiled_runtime = CUDART_VERSION, .architectures = BYZCCL_CUDA_ARCHITECTURES};
  cudaRuntimeGetVersion(&found.runtime);  // leaves 0 on failure
  // cudaDriverGetVersion() would initialize CUDA (it calls cuInit), and a process that is forked
  // after that cannot use a GPU.
  if (driver().version != nullptr) driver().version(&found.driver);
#ifdef BYZCCL_WITH_NCCL
  found.compiled_nccl = NCCL_VERSION_CODE;
  ncclGetVersion(&found.nccl);
#endif
  return found;
}

}  // namespace byzccl::cuda
