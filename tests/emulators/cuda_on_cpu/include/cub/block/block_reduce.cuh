// SPDX-License-Identifier: MIT
// cub::BlockReduce on the CPU. As with CUB, the block must synchronize before reusing the storage.

#pragma once

#include <cuda_runtime.h>

namespace cub {

template <class T, int kThreads>
class BlockReduce {
 public:
  struct TempStorage {
    T value[kThreads];
  };

  explicit BlockReduce(TempStorage& storage) : storage_(storage) {}

  /// Only thread 0 gets a valid result.
  template <class Op>
  T Reduce(T value, Op op) {
    storage_.value[threadIdx.x] = value;
    __syncthreads();
    for (int i = 1; threadIdx.x == 0 && i < kThreads; ++i) value = op(value, storage_.value[i]);
    return value;
  }

 private:
  TempStorage& storage_;
};

}  // namespace cub
