// SPDX-License-Identifier: MIT
// Emulates NCCL's sums: every rank sends each peer the data that the peer adds up. As in NCCL, each
// partial sum is rounded to the element type.

#include <nccl.h>

#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstring>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "cuda_on_cpu/nccl.hpp"
#include "cuda_on_cpu/nccl_comm.hpp"
#include "cuda_on_cpu/runtime.hpp"

namespace {

using byzccl::DType;

std::optional<DType> dtype_of(ncclDataType_t type) {
  switch (type) {
    case ncclFloat16:
      return DType::kFloat16;
    case ncclBfloat16:
      return DType::kBFloat16;
    case ncclFloat32:
      return DType::kFloat32;
    case ncclFloat64:
      return DType::kFloat64;
    default:
      return std::nullopt;
  }
}

/// to [count] = the sum of x [ranks, count].
template <class T>
void add_up(const std::vector<std::byte>& x, std::size_t count, void* to) {
  for (std::size_t i = 0; i < count; ++i) {
    T total{};
    for (std::size_t at = i * sizeof(T); at < x.size(); at += count * sizeof(T)) {
      T value;
      std::memcpy(&value, x.data() + at, sizeof(T));
      total = byzccl::narrow<T>(byzccl::widen(total) + byzccl::widen(value));
    }
    std::memcpy(static_cast<T*>(to) + i, &total, sizeof(T));
  }
}

/// @param scatters  `from` has one row of `count` elements per rank, instead of a single row
ncclResult_t sum(bool scatters, const void* from, void* to, std::size_t count, ncclDataType_t type,
                 ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  const std::optional<DType> dtype = dtype_of(type);
  if (comm == nullptr || !dtype) {
    return cuda_on_cpu::refuse(ncclInvalidArgument, "the emulator sums floating-point types alone");
  }
  if (const ncclResult_t state = comm->ready("a sum"); state != ncclSuccess) return state;
  const void* const scalar = comm->pre_mul_sums.scalar_of(op, type);
  if (op >= ncclNumOps && scalar == nullptr) {
    return cuda_on_cpu::refuse(ncclInvalidArgument, "the operator is unknown for this type");
  }
  const std::size_t bytes = count * byzccl::size_of(*dtype);
  const auto size = static_cast<std::size_t>(comm->clique->size());
  const auto sent = std::make_shared<std::vector<std::byte>>(scatters ? size * bytes : bytes);
  const auto received = std::make_shared<std::vector<std::byte>>(size * bytes);
  const auto row_for = [=](int rank) { return sent->data() + (scatters ? rank * bytes : 0); };
  cuda_on_cpu::Group group{stream, {}};
  for (int peer = 0; peer < comm->clique->size(); ++peer) {
    if (peer == comm->rank) continue;
    group.messages.push_back({true, peer, row_for(peer), bytes, nullptr, true});
    group.messages.push_back({false, peer, received->data() + peer * bytes, bytes, to, true});
  }
  group.before = [=, rank = comm->rank] {
    if (const auto& observe = cuda_on_cpu::nccl_world().before_sum) observe(count);
    if (bytes == 0) return;
    std::memcpy(sent->data(), from, sent->size());
    byzccl::with_dtype(*dtype, [&]<class T>(byzccl::Type<T>) {
      if (scalar != nullptr) cuda_on_cpu::premultiply<T>(*sent, scalar);
    });
    std::memcpy(received->data() + rank * bytes, row_for(rank), bytes);
  };
  group.after = [=] {
    byzccl::with_dtype(*dtype, [&]<class T>(byzccl::Type<T>) { add_up<T>(*received, count, to); });
  };
  return cuda_on_cpu::launch_or_defer(comm, std::move(group));
}

}  // namespace

ncclResult_t ncclAllReduce(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return sum(false, from, to, count, type, op, comm, stream);
}

ncclResult_t ncclReduceScatter(const void* from, void* to, std::size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return sum(true, from, to, count, type, op, comm, stream);
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type,
                                      ncclScalarResidence_t /*residence*/, ncclComm_t comm) {
  if (const ncclResult_t state = comm->ready("an operator"); state != ncclSuccess) return state;
  return comm->pre_mul_sums.create(op, scalar, type);
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t op, ncclComm_t comm) {
  return comm->pre_mul_sums.destroy(op);
}
