// SPDX-License-Identifier: MIT
// The C API: robust reductions with the arguments and result codes of NCCL's. It is part of the
// library byzccl_cuda if that was built with NCCL.
//
// Each rank must call from its own thread or process, and only one thread at a time may use a
// communicator. Every function but byzcclCommInit() may be called between ncclGroupStart() and
// ncclGroupEnd(). It does not join that group: a reduction is enqueued at once, ahead of the
// group's own calls.
//
// Results:
// - ncclInvalidArgument: the call had no effect, and the communicator remains usable.
// - ncclInvalidUsage: the ranks made different calls, this call cannot be captured, or
//   byzcclCommInit() was called in an NCCL group.
// - ncclRemoteError: a rank failed or did not answer within the timeout. byzcclGetLastError()
//   names it. Or a result has failed its test, because a link has damaged it; `against` replaces
//   that error by zeros or a repair (docs/guide/bad_links.md).
// - ncclUnhandledCudaError, ncclSystemError, ncclInternalError: CUDA, NCCL or byzccl failed.
// Every error except ncclInvalidArgument and a refused capture ends the communicator: the output is
// NaN, later reductions return the same error, and the program should call
// byzcclCommAbort(). Such an error may come from the call that caused it, from a later call, or
// from byzcclCommGetAsyncError(). A bad value in a rank's buffer, such as NaN, is never an error.

#ifndef BYZCCL_BYZCCL_H_
#define BYZCCL_BYZCCL_H_

#include <nccl.h>
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

typedef struct byzcclComm* byzcclComm_t;

/// Initialize it with BYZCCL_CONFIG_INITIALIZER, and then set `against` or `rule`. Later releases
/// may append fields; `size` and `version` tell the library which ones the program knows.
typedef struct {
  size_t size;
  unsigned magic;
  unsigned version;
  /// The aggregation rule, such as "guarded_mean(f=1)". A rule that needs the previous result
  /// (centered_clipping) is not supported.
  const char* rule;
  /// "sharded", "ring" or "sketched". NULL means "sharded".
  const char* algorithm;
  /// How long a rank may keep the others waiting, in milliseconds. 0 means 5 minutes.
  int timeoutMs;
  /// The number of consecutive ranks that average their buffers and count as one for the rule.
  /// Above 1, only byzcclAllReduce() is supported.
  int ranksPerVoter;
  /// With 1, the default, the ranks compare each distinct call only once. With 0 they compare every
  /// call, which is much slower but trusts them less (docs/reference/threat_model.md).
  int planned;
  /// "faults" or "attackers" chooses the setting for that threat (byzccl/threat.hpp); NULL chooses
  /// nothing. `rule` and `algorithm` still apply unless they are NULL, and `ranksPerVoter` unless
  /// it is 1. "attackers" audits every call's messages, and so turns `planned` off.
  const char* against;
} byzcclConfig_t;

#define BYZCCL_CONFIG_MAGIC 0xb12cc1u
#define BYZCCL_CONFIG_INITIALIZER \
  {sizeof(byzcclConfig_t), BYZCCL_CONFIG_MAGIC, 2, NULL, NULL, 0, 1, 1, NULL}

/// What the rule decided in one reduction. The library owns it, and later releases may append
/// fields.
typedef struct {
  int64_t step;  ///< the number of earlier reductions on this communicator
  int nVoters;   ///< the number of ranks, divided by ranksPerVoter
  /// [nVoters] each voter's share of the result. NULL for a coordinate-wise rule, such as median.
  const double* weights;
  /// [nVoters] lower is better. NULL if the rule computes no distances.
  const double* scores;
  int nFlagged;
  /// [nFlagged] the outliers of guarded_mean and clipped_mean, and the voters that a rule with
  /// distances found not to be finite, in ascending order.
  const int* flagged;
  /// NULL, or the reason why the rule had no result. The output is then NaN in every element.
  const char* failure;
  /// The number of elements that are NaN although `failure` is NULL; -1 if it is unknown.
  int64_t nanCount;
  int fused;  ///< 1 if the reduction ran as one fused kernel on each rank, else 0
  /// 1 if the check against "faults" has found that the result is not the sum of the ranks' data.
  int wrongSum;
  int discarded;  ///< 1 if that result was harmful, so that all ranks got zeros instead
} byzcclReport_t;

/// Creates a communicator with the ranks and the device of `parent`. All ranks must call it with
/// the same configuration, except for timeoutMs. If a configuration is invalid or differs,
/// all ranks get an error, and *comm is NULL.
///
/// The call runs one small ncclAllReduce on `parent` and `stream`, and waits for it. byzccl keeps
/// neither `parent`, `stream` nor `config`, and never aborts or destroys `parent`. If a rank does
/// not call, that ncclAllReduce stays unfinished as any other would. If `parent` is blocking, the
/// timeout does not cover the time that NCCL takes to connect it. During the call, rank 0 listens
/// on a TCP port, to which all ranks connect (docs/guide/cpp.md).
ncclResult_t byzcclCommInit(byzcclComm_t* comm, ncclComm_t parent, const byzcclConfig_t* config,
                            cudaStream_t stream);

/// Waits for the reductions in flight and frees the communicator, also if it returns their error.
/// Destroy the CUDA graphs that use it first. NULL is ignored.
ncclResult_t byzcclCommDestroy(byzcclComm_t comm);

/// Stops the reductions in flight and frees the communicator. NULL is ignored.
ncclResult_t byzcclCommAbort(byzcclComm_t comm);

/// Sets *asyncError to the error that has ended the communicator, or to ncclSuccess. It does not
/// wait for reductions in flight.
ncclResult_t byzcclCommGetAsyncError(byzcclComm_t comm, ncclResult_t* asyncError);

/// Waits for the last reduction, also on the device, and sets *report to its report. The report is
/// valid until the next call of this function, or until `comm` is freed. If a CUDA graph has
/// captured that reduction, synchronize its stream first; the report is that of the latest replay.
/// Returns ncclInvalidArgument before the first reduction.
ncclResult_t byzcclCommGetReport(byzcclComm_t comm, const byzcclReport_t** report);

/// Describes the last error of `comm`. With NULL it describes the last error on the calling thread,
/// such as that of byzcclCommInit(). The text is "" if there was none, and is valid until the next
/// call into byzccl. ncclGetErrorString() describes the result codes themselves.
const char* byzcclGetLastError(byzcclComm_t comm);

// The reductions. All ranks must make the same calls in the same order. The first call with a
// given count and datatype waits for the other ranks and for earlier work on `stream`. Later ones
// wait for nothing, and a CUDA graph can capture them. When a call returns, the reduction is
// enqueued, and later work on `stream` sees the result. A call that returns the error that has
// ended the communicator writes its NaN on `stream` too, so recvbuff must stay valid until then.
//
// `datatype` is ncclFloat16, ncclBfloat16, ncclFloat32 or ncclFloat64. With ncclAvg the result is
// the rule's aggregate. With ncclSum it is that aggregate times the number of ranks, even if the
// rule has left some of them out. The buffers must not overlap unless the call is in place.

/// Gives all ranks the same bits in recvbuff [count]. It is in place if sendbuff == recvbuff.
ncclResult_t byzcclAllReduce(const void* sendbuff, void* recvbuff, size_t count,
                             ncclDataType_t datatype, ncclRedOp_t op, byzcclComm_t comm,
                             cudaStream_t stream);

/// Reduces sendbuff [nranks * recvcount], and gives rank i the i-th block in recvbuff [recvcount].
/// It is in place if recvbuff == sendbuff + rank * recvcount.
ncclResult_t byzcclReduceScatter(const void* sendbuff, void* recvbuff, size_t recvcount,
                                 ncclDataType_t datatype, ncclRedOp_t op, byzcclComm_t comm,
                                 cudaStream_t stream);

/// Gives rank `root` the result in recvbuff [count]; on the other ranks recvbuff is ignored. It is
/// in place if sendbuff == recvbuff.
ncclResult_t byzcclReduce(const void* sendbuff, void* recvbuff, size_t count,
                          ncclDataType_t datatype, ncclRedOp_t op, int root, byzcclComm_t comm,
                          cudaStream_t stream);

#ifdef __cplusplus
}
#endif

#endif  // BYZCCL_BYZCCL_H_
