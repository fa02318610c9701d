// SPDX-License-Identifier: MIT
// cub::BlockScan on the CPU. As with CUB, the block must synchronize before reusing the storage.

#pragma once

#include <cuda_runtime.h>

namespace cub {

template <class T, int kThreads>
class BlockScan {
 public:
  struct TempStorage {
    T value[kThreads];
  };

  explicit BlockScan(TempStorage& storage) : storage_(storage) {}

  void ExclusiveSum(T value, T& before) {
    storage_.value[threadIdx.x] = value;
    __syncthreads();
    before = 0;
    for (unsigned i = 0; i < threadIdx.x; ++i) before += storage_.value[i];
  }

 private:
  TempStorage& storage_;
};

}  // namespace cub
