// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/has_cuda_part.hpp"

namespace byzccl::torch {

bool has_cuda_part() {
#ifdef BYZCCL_WITH_CUDA_PART
  return true;
#else
  return false;
#endif
}

}  // namespace byzccl::torch
