// SPDX-License-Identifier: MIT
// The baseline: NCCL's own reductions, on a communicator of their own.

#pragma once

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <byzccl/dtype.hpp>
#include <byzccl/error.hpp>
#include <byzccl/nccl.hpp>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <exception>

namespace byzccl::bench {

inline void check_nccl(ncclResult_t result, const char* call) {
  if (result != ncclSuccess) throw Error(concat(call, " failed: ", ncclGetErrorString(result)));
}

class PlainSum {
 public:
  PlainSum(const UniqueId& id, int rank, int size, ncclRedOp_t op) : op_(op) {
    ncclUniqueId theirs;
    static_assert(sizeof(theirs) == sizeof(id));
    std::memcpy(&theirs, id.data(), sizeof(theirs));
    check_nccl(ncclCommInitRank(&comm_, size, theirs, rank), "ncclCommInitRank");
  }
  /// After an error, ncclCommDestroy() could wait for calls that will never finish.
  ~PlainSum() {
    if (std::uncaught_exceptions() > 0) {
      ncclCommAbort(comm_);
    } else {
      ncclCommDestroy(comm_);
    }
  }
  PlainSum(const PlainSum&) = delete;
  PlainSum& operator=(const PlainSum&) = delete;

  void all_reduce(void* x, std::int64_t d, DType dtype, cudaStream_t stream) const {
    check_nccl(ncclAllReduce(x, x, static_cast<std::size_t>(d), type_of(dtype), op_, comm_, stream),
               "ncclAllReduce");
  }

  /// Sums x [ranks, part] into out [part].
  void reduce_scatter(const void* x, void* out, std::size_t part, DType dtype,
                      cudaStream_t stream) const {
    check_nccl(ncclReduceScatter(x, out, part, type_of(dtype), op_, comm_, stream),
               "ncclReduceScatter");
  }

 private:
  static ncclDataType_t type_of(DType dtype) {
    switch (dtype) {
      case DType::kFloat16:
        return ncclFloat16;
      case DType::kBFloat16:
        return ncclBfloat16;
      case DType::kFloat64:
        return ncclFloat64;
      case DType::kFloat32:
        break;
    }
    return ncclFloat32;
  }

  const ncclRedOp_t op_;
  ncclComm_t comm_ = nullptr;
};

}  // namespace byzccl::bench
