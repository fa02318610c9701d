// SPDX-License-Identifier: MIT
// Applies a robust aggregation rule to n vectors on one CUDA device. The functions exist only in
// builds with CUDA; this header itself needs no CUDA.

#pragma once

#include <byzccl/aggregate.hpp>
#include <byzccl/cuda_device.hpp>
#include <byzccl/digest.hpp>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

struct CUstream_st;  // cudaStream_t is a pointer to it

namespace byzccl::cuda {

/// The report of an explain(). It stays on the device until you read it.
class Explained {
 public:
  class State;
  explicit Explained(std::shared_ptr<const State> state);
  /// Waits only for the stream and returns the report. It has no phases, because timing them would
  /// stall the stream. The stream's device must be current.
  /// @throws CudaError
  Report read() const;

 private:
  std::shared_ptr<const State> state_;
};

/// byzccl::aggregate for vectors x [n, d] and out [d] on the stream's device, which must be
/// current. All work is enqueued on `stream`; the call returns at once, and nothing synchronises.
///
/// A CUDA graph can capture the call, because scratch is allocated in stream order (see
/// set_memory). Before capturing, make one ordinary call on the device, which loads the kernels and
/// creates the memory pool. A previous output (caller.previous, on the device like x) is copied
/// first, into d more elements of scratch, because the device itself finds out whether it is
/// finite.
///
/// The same n, d, dtype and values give bitwise identical results. Coordinate-wise rules are also
/// bitwise identical to the CPU. The other rules select the same vectors as on the CPU whenever the
/// margin exceeds the rounding error of the distances.
///
/// @param x       pointers to device memory, aligned to the size of an element
/// @param stream  null means the default stream
/// @throws InvalidArgument as byzccl::aggregate does, or if a pointer is not aligned
/// @throws CudaError if a launch or an allocation fails
void aggregate(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out, CUstream_st* stream, const Caller& caller = {});

/// Like aggregate(), but also records a report. If `out` is null, no result is computed.
Explained explain(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
                  void* out, CUstream_st* stream, const Caller& caller = {});

// These overloads take the dtype from the pointers, so that a wrong one does not compile.

template <ElementPointers X>
void aggregate(const X& x, std::int64_t d, const Rule& rule, PointeeOf<X>* out, CUstream_st* stream,
               const Caller& caller = {}) {
  cuda::aggregate(untyped_pointers(x), d, kDTypeOf<PointeeOf<X>>, rule, out, stream, caller);
}

template <ElementPointers X>
Explained explain(const X& x, std::int64_t d, const Rule& rule, PointeeOf<X>* out,
                  CUstream_st* stream, const Caller& caller = {}) {
  return cuda::explain(untyped_pointers(x), d, kDTypeOf<PointeeOf<X>>, rule, out, stream, caller);
}

/// byzccl::digests for vectors on the stream's device, which must be current. Waits for the stream
/// once, regardless of the number of vectors. x must be aligned to the size of an element.
/// @throws CudaError
std::vector<std::uint64_t> digests(std::span<const VectorView> vectors, CUstream_st* stream);

}  // namespace byzccl::cuda
