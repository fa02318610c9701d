// SPDX-License-Identifier: MIT
// The emulator's nccl.h declares C++ functions. These are the same under their C names, by which
// torch's ProcessGroupNCCL calls them.

#include "torch_on_cpu/communicator.hpp"

#define EXPORT(name, parameters, arguments) \
  extern "C" auto name parameters->decltype(::name arguments) { return ::name arguments; }
// Otherwise the call would reach the real NCCL, with a communicator that it does not know.
#define LACK(name) \
  extern "C" ncclResult_t name() { return torch_on_cpu::refuse("the emulator lacks " #name); }

namespace torch_on_cpu::exports {

using Comm = ncclComm_t;
using Type = ncclDataType_t;
using std::size_t;

// clang-format off
EXPORT(ncclGetVersion, (int* version), (version))
EXPORT(ncclGetErrorString, (ncclResult_t result), (result))
EXPORT(ncclGetLastError, (Comm comm), (comm))
EXPORT(ncclGetUniqueId, (ncclUniqueId* id), (id))
EXPORT(ncclCommInitRank, (Comm* comm, int size, ncclUniqueId id, int rank), (comm, size, id, rank))
EXPORT(ncclCommInitRankConfig, (Comm* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config),
       (comm, size, id, rank, config))
EXPORT(ncclCommSplit, (Comm comm, int color, int key, Comm* part, ncclConfig_t* config),
       (comm, color, key, part, config))
EXPORT(ncclCommFinalize, (Comm comm), (comm))
EXPORT(ncclCommDestroy, (Comm comm), (comm))
EXPORT(ncclCommAbort, (Comm comm), (comm))
EXPORT(ncclCommGetAsyncError, (Comm comm, ncclResult_t* error), (comm, error))
EXPORT(ncclCommCount, (Comm comm, int* count), (comm, count))
EXPORT(ncclCommUserRank, (Comm comm, int* rank), (comm, rank))
EXPORT(ncclGroupStart, (), ())
EXPORT(ncclGroupEnd, (), ())
EXPORT(ncclSend, (const void* data, size_t count, Type type, int peer, Comm comm, cudaStream_t stream),
       (data, count, type, peer, comm, stream))
EXPORT(ncclRecv, (void* data, size_t count, Type type, int peer, Comm comm, cudaStream_t stream),
       (data, count, type, peer, comm, stream))
EXPORT(ncclAllGather, (const void* from, void* to, size_t count, Type type, Comm comm, cudaStream_t stream),
       (from, to, count, type, comm, stream))
EXPORT(ncclAllReduce,
       (const void* from, void* to, size_t count, Type type, ncclRedOp_t op, Comm comm, cudaStream_t stream),
       (from, to, count, type, op, comm, stream))
EXPORT(ncclReduceScatter,
       (const void* from, void* to, size_t count, Type type, ncclRedOp_t op, Comm comm, cudaStream_t stream),
       (from, to, count, type, op, comm, stream))
EXPORT(ncclRedOpCreatePreMulSum,
       (ncclRedOp_t* op, void* scalar, Type type, ncclScalarResidence_t residence, Comm comm),
       (op, scalar, type, residence, comm))
EXPORT(ncclRedOpDestroy, (ncclRedOp_t op, Comm comm), (op, comm))
// clang-format on

// Torch registers the memory of each CUDA graph. That only lets NCCL avoid copies.
extern "C" ncclResult_t ncclCommRegister(Comm /*comm*/, void* data, size_t /*size*/,
                                         void** handle) {
  *handle = data;
  return ncclSuccess;
}
extern "C" ncclResult_t ncclCommDeregister(Comm /*comm*/, void* /*handle*/) { return ncclSuccess; }

LACK(ncclCommGrow)
LACK(ncclCommInitAll)
LACK(ncclCommInitRankScalable)
LACK(ncclCommRevoke)
LACK(ncclCommShrink)
LACK(ncclCommWindowRegister)

}  // namespace torch_on_cpu::exports
