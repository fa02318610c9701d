// SPDX-License-Identifier: MIT
// The functions of byzccl/byzccl.h, on top of a Communicator.

#include <byzccl/byzccl.h>

#include <byzccl/communicator.hpp>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <memory>
#include <new>
#include <optional>
#include <string>

#include <byzccl/rules/share.hpp>
#include "csrc/c_api/bootstrap.hpp"
#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/path/combinations.hpp"

namespace byzccl::c_api {

namespace {

/// Must be called in a handler. Returns the result code for the current exception.
ncclResult_t current_result() noexcept {
  try {
    throw;
  } catch (const InvalidArgument&) {
    return ncclInvalidArgument;
  } catch (const InvalidUsage&) {
    return ncclInvalidUsage;
  } catch (const MismatchError&) {
    return ncclInvalidUsage;
  } catch (const TransportError&) {
    return ncclRemoteError;
  } catch (const WrongResultError&) {
    return ncclRemoteError;
  } catch (const PeerError&) {
    return ncclRemoteError;
  } catch (const CudaError&) {
    return ncclUnhandledCudaError;
  } catch (const NcclError&) {
    return ncclSystemError;
  } catch (const std::bad_alloc&) {
    return ncclSystemError;
  } catch (...) {
    return ncclInternalError;
  }
}

DType dtype_of(ncclDataType_t datatype) {
  if (datatype == ncclFloat16) return DType::kFloat16;
  if (datatype == ncclBfloat16) return DType::kBFloat16;
  if (datatype == ncclFloat32) return DType::kFloat32;
  BYZCCL_CHECK(datatype == ncclFloat64,
               "datatype must be ncclFloat16, ncclBfloat16, ncclFloat32 or ncclFloat64, got ",
               static_cast<int>(datatype));
  return DType::kFloat64;
}

std::string& last_error_of_thread() {
  thread_local std::string text;
  return text;
}

}  // namespace

/// Multiplies vectors on the current device by a fixed factor, which turns an aggregate into the
/// result of ncclSum.
class Multiplier {
 public:
  explicit Multiplier(double factor) : share_(cuda::allocate(sizeof(rules::Share), stream_.get())) {
    rules::Share on_host;
    on_host.outcome.rows = 1;
    on_host.weights[0] = factor;
    cuda::check(cudaMemcpyAsync(share_.get(), &on_host, sizeof on_host, cudaMemcpyHostToDevice,
                                stream_.get()),
                "cudaMemcpyAsync");
    wait();
  }

  /// Enqueues x [count] *= factor on `stream`, as one kernel that a CUDA graph can capture.
  void multiply(void* x, std::int64_t count, DType dtype, cudaStream_t stream) {
    const void* const row = x;
    auto* const share = static_cast<rules::Share*>(share_.get());
    Plan of_one;
    of_one.ranks = of_one.n = of_one.rows = 1;
    cuda::make_device(stream)->combine(of_one, {&share->outcome, share->weights},
                                       {{&row, 1}, count, dtype}, x);
    if (cuda::capture_of(stream) != 0) return;
    used_.record(stream);
    used_.hold(stream_.get());
  }

  /// Waits until the device has finished all multiplications outside graphs.
  void wait() const { cuda::synchronize(stream_.get()); }

 private:
  cuda::Stream
      stream_;  // frees the memory after its last use, when the caller's stream may be gone
  cuda::Event used_;
  std::shared_ptr<void> share_;
};

/// The arguments of a reduction. `count` is that of recvbuff.
struct Arguments {
  Operation operation;
  const void* sendbuff;
  void* recvbuff;
  std::size_t count;
  ncclDataType_t datatype;
  ncclRedOp_t op;
  int root;
  cudaStream_t stream;
};

/// One rank. Its methods throw, and the C functions turn that into results.
class Rank {
 public:
  /// The device of `setup` must be current.
  explicit Rank(const Setup& setup)
      : setup_(setup),
        communicator_(
            nccl_transport(setup.id, setup.rank, setup.size, setup.options.timeout, setup.options),
            setup.options),
        times_ranks_(setup.size) {}

  int device() const { return setup_.device; }

  void reduce(const Arguments& call) {
    const DType dtype = check(call);
    const cuda::DeviceScope scope(device());
    const bool captured = cuda::capture_of(call.stream) != 0;
    const std::string refusal = find_refusal(setup_.path, {.is_captured = captured});
    if (!refusal.empty()) throw InvalidUsage(refusal);
    const bool has_output = receives(call) && call.count > 0;
    const auto launch = [&] {
      Pending pending = enqueue(call, dtype);
      pending.wait();
      last_ = pending;
      is_captured_ = captured;
      if (!captured) last_launched_ = pending;
      if (call.op == ncclSum && has_output) {
        times_ranks_.multiply(call.recvbuff, static_cast<std::int64_t>(call.count), dtype,
                              call.stream);
      }
    };
    try {
      unless_failed(captured, launch);
    } catch (const std::exception&) {
      // The call may have enqueued nothing. With all bits set, every supported type is NaN.
      if (has_output && !captured)
        cudaMemsetAsync(call.recvbuff, 0xff, call.count * size_of(dtype), call.stream);
      throw;
    }
  }

  const byzcclReport_t& report() {
    BYZCCL_CHECK(last_ || error_, "there has been no reduction yet");
    unless_failed(is_captured_, [&] { report_ = await(*last_); });
    const Report& report = report_;
    view_ = {.step = report.step,
             .nVoters = report.n,
             .weights = report.weights.empty() ? nullptr : report.weights.data(),
             .scores = report.scores.empty() ? nullptr : report.scores.data(),
             .nFlagged = static_cast<int>(report.flagged.size()),
             .flagged = report.flagged.data(),
             .failure = report.failed ? report.failure.c_str() : nullptr,
             .nanCount = report.nan_columns,
             .fused = report.fused ? 1 : 0,
             .wrongSum = report.check.is_wrong() ? 1 : 0,
             .discarded = report.check.discarded ? 1 : 0};
    return view_;
  }

  /// @throws the error that has ended the communicator, if there is one by now
  void poll() {
    unless_failed(false, [&] { communicator_.poll(); });
  }

  /// Waits for the work in flight. @throws its error, unless an earlier call has thrown one
  void drain() {
    if (error_) return;
    if (last_launched_) await(*last_launched_);
    communicator_.poll();
  }

  void abort() { communicator_.abort("byzcclCommAbort was called"); }

 private:
  bool receives(const Arguments& call) const {
    return call.operation != Operation::kReduce || call.root == setup_.rank;
  }

  /// Finds invalid arguments before the Communicator does, because that would fail the call on the
  /// other ranks too. In NCCL's convention such a call has no effect.
  DType check(const Arguments& call) const {
    const DType dtype = dtype_of(call.datatype);
    BYZCCL_CHECK(call.op == ncclSum || call.op == ncclAvg, "op must be ncclSum or ncclAvg, got ",
                 static_cast<int>(call.op));
    BYZCCL_CHECK(call.root >= 0 && call.root < setup_.size, "root must be in [0, ", setup_.size,
                 "), got ", call.root);
    byzccl::check(setup_.path, {.operation = call.operation, .root = call.root});
    BYZCCL_CHECK(call.count < std::size_t{1} << 40, "count must be below 2^40, got ", call.count);
    if (call.count == 0) return dtype;

    const auto address_of = [&](const char* name, const void* buffer) {
      const auto address = reinterpret_cast<std::uintptr_t>(buffer);
      BYZCCL_CHECK(buffer != nullptr, name, " is NULL");
      BYZCCL_CHECK(address % size_of(dtype) == 0, name, " is not aligned to its elements of ",
                   size_of(dtype), " bytes");
      return address;
    };
    const std::uintptr_t send = address_of("sendbuff", call.sendbuff);
    if (!receives(call)) return dtype;
    const std::uintptr_t recv = address_of("recvbuff", call.recvbuff);
    const bool scatters = call.operation == Operation::kReduceScatter;
    const std::size_t bytes = call.count * size_of(dtype);
    const bool in_place = recv == send + (scatters ? bytes * setup_.rank : 0);
    const bool apart =
        recv + bytes <= send || send + (scatters ? bytes * setup_.size : bytes) <= recv;
    BYZCCL_CHECK(in_place || apart, "recvbuff overlaps sendbuff, but the call is not in place");
    return dtype;
  }

  Pending enqueue(const Arguments& call, DType dtype) {
    const auto count = static_cast<std::int64_t>(call.count);
    communicator_.use_stream(call.stream);
    if (call.operation == Operation::kReduceScatter) {
      return communicator_.reduce_scatter(call.sendbuff, call.recvbuff, count * setup_.size, dtype,
                                          setup_.rule, setup_.ballot);
    }
    // The Communicator reduces in place, and only reads the vector of a rank that gets no result.
    void* const x = receives(call) ? call.recvbuff : const_cast<void*>(call.sendbuff);
    if (x != call.sendbuff && count > 0) {
      cuda::check(cudaMemcpyAsync(x, call.sendbuff, call.count * size_of(dtype),
                                  cudaMemcpyDeviceToDevice, call.stream),
                  "cudaMemcpyAsync");
    }
    return call.operation == Operation::kReduce
               ? communicator_.reduce(x, count, dtype, setup_.rule, call.root)
               : communicator_.all_reduce(x, count, dtype, setup_.rule, nullptr, setup_.ballot);
  }

  Report await(Pending& pending) {
    const cuda::DeviceScope scope(device());
    Report report = pending.report();
    times_ranks_.wait();
    return report;
  }

  /// Runs `body`. Its first error ends the communicator, and is thrown by all later calls.
  /// @param captured  whether it concerns a captured call, which can be refused without harm
  template <class Body>
  void unless_failed(bool captured, const Body& body) {
    try {
      if (!error_) body();
    } catch (const InvalidArgument& error) {  // That result would promise a usable communicator.
      if (captured) throw InvalidUsage(error.what());
      error_ = std::make_exception_ptr(InvalidUsage(error.what()));
    } catch (const std::exception&) {
      error_ = std::current_exception();
    }
    if (error_) std::rethrow_exception(error_);
  }

  const Setup setup_;
  Communicator communicator_;
  Multiplier times_ranks_;
  std::optional<Pending> last_;
  bool is_captured_ = false;              // whether last_ is part of a CUDA graph
  std::optional<Pending> last_launched_;  // the last reduction outside graphs
  Report report_;
  byzcclReport_t view_ = {};
  std::exception_ptr error_;
};

}  // namespace byzccl::c_api

struct byzcclComm {
  explicit byzcclComm(const byzccl::c_api::Setup& setup) : rank(setup) {}
  byzccl::c_api::Rank rank;
  std::string last_error;
};

namespace byzccl::c_api {
namespace {

/// Runs `body`, and turns its exception into a result and the last error. `comm` may be null.
template <class Body>
ncclResult_t as_result(byzcclComm_t comm, const Body& body) noexcept {
  try {
    try {
      body();
      return ncclSuccess;
    } catch (const std::exception& error) {
      last_error_of_thread() = error.what();
      if (comm != nullptr) comm->last_error = error.what();
      throw;
    }
  } catch (...) {
    return current_result();
  }
}

Rank& rank_of(byzcclComm_t comm) {
  BYZCCL_CHECK(comm != nullptr, "comm is NULL");
  return comm->rank;
}

ncclResult_t run_reduction(byzcclComm_t comm, const Arguments& call) {
  return as_result(comm, [&] { rank_of(comm).reduce(call); });
}

/// Calls `last_step` on the rank and frees the communicator, with its device current.
ncclResult_t free_after(byzcclComm_t comm, void (Rank::*last_step)()) {
  if (comm == nullptr) return ncclSuccess;
  return as_result(nullptr, [&] {
    std::optional<cuda::DeviceScope> scope;
    const std::unique_ptr<byzcclComm> owned(comm);
    scope.emplace(owned->rank.device());
    (owned->rank.*last_step)();
  });
}

}  // namespace
}  // namespace byzccl::c_api

namespace c_api = byzccl::c_api;

ncclResult_t byzcclCommInit(byzcclComm_t* comm, ncclComm_t parent, const byzcclConfig_t* config,
                            cudaStream_t stream) {
  return c_api::as_result(nullptr, [&] {
    BYZCCL_CHECK(comm != nullptr, "comm is NULL");
    *comm = nullptr;
    const c_api::Setup setup = c_api::bootstrap(parent, config, stream);
    const byzccl::cuda::DeviceScope scope(setup.device);
    *comm = new byzcclComm(setup);
  });
}

ncclResult_t byzcclCommDestroy(byzcclComm_t comm) {
  return c_api::free_after(comm, &c_api::Rank::drain);
}

ncclResult_t byzcclCommAbort(byzcclComm_t comm) {
  return c_api::free_after(comm, &c_api::Rank::abort);
}

ncclResult_t byzcclCommGetAsyncError(byzcclComm_t comm, ncclResult_t* asyncError) {
  return c_api::as_result(comm, [&] {
    c_api::Rank& rank = c_api::rank_of(comm);
    BYZCCL_CHECK(asyncError != nullptr, "asyncError is NULL");
    *asyncError = c_api::as_result(comm, [&] { rank.poll(); });
  });
}

ncclResult_t byzcclCommGetReport(byzcclComm_t comm, const byzcclReport_t** report) {
  return c_api::as_result(comm, [&] {
    BYZCCL_CHECK(report != nullptr, "report is NULL");
    *report = nullptr;
    *report = &c_api::rank_of(comm).report();
  });
}

const char* byzcclGetLastError(byzcclComm_t comm) {
  return (comm != nullptr ? comm->last_error : c_api::last_error_of_thread()).c_str();
}

ncclResult_t byzcclAllReduce(const void* sendbuff, void* recvbuff, size_t count,
                             ncclDataType_t datatype, ncclRedOp_t op, byzcclComm_t comm,
                             cudaStream_t stream) {
  return c_api::run_reduction(
      comm, {byzccl::Operation::kAllReduce, sendbuff, recvbuff, count, datatype, op, 0, stream});
}

ncclResult_t byzcclReduceScatter(const void* sendbuff, void* recvbuff, size_t recvcount,
                                 ncclDataType_t datatype, ncclRedOp_t op, byzcclComm_t comm,
                                 cudaStream_t stream) {
  return c_api::run_reduction(comm, {byzccl::Operation::kReduceScatter, sendbuff, recvbuff,
                                     recvcount, datatype, op, 0, stream});
}

ncclResult_t byzcclReduce(const void* sendbuff, void* recvbuff, size_t count,
                          ncclDataType_t datatype, ncclRedOp_t op, int root, byzcclComm_t comm,
                          cudaStream_t stream) {
  return c_api::run_reduction(
      comm, {byzccl::Operation::kReduce, sendbuff, recvbuff, count, datatype, op, root, stream});
}
