// SPDX-License-Identifier: MIT
// Keeps gradients that are not finite from an optimizer, and measures many vectors at once. The
// functions in byzccl::cuda exist only in builds with CUDA; this header itself needs no CUDA.

#pragma once

#include <bit>
#include <byzccl/digest.hpp>
#include <byzccl/dtype.hpp>
#include <cstdint>
#include <limits>
#include <span>
#include <type_traits>
#include <vector>

struct CUstream_st;  // cudaStream_t is a pointer to it

namespace byzccl {

/// One gradient x [d], which is aligned to the size of an element.
struct GradientView {
  void* x = nullptr;
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
};

struct GuardOptions {
  bool enforce = true;        ///< If it is false, the gradients are only counted.
  bool begins_update = true;  ///< It is false for the later calls of an update that takes several.
  /// A loss scaler's flag, in the memory of the gradients' device. If it is not zero, the optimizer
  /// skips this update by itself, so nothing is cleared or counted.
  const float* found_inf = nullptr;
};

/// What the calls of guard_update() have found.
struct GuardCounts {
  unsigned non_finite = 0;     ///< the updates in which some gradient was not finite
  unsigned run = 0;            ///< how many of the latest updates in a row were like that
  unsigned is_non_finite = 0;  ///< 1 if the last update was like that
  unsigned is_zero = 0;        ///< 1 if most gradients of the last call were all zeros

  BYZCCL_HD void add(bool begins_update, bool has_non_finite, bool are_most_zero) {
    if (begins_update && is_non_finite == 0) run = 0;
    if (begins_update) is_non_finite = 0;
    if (has_non_finite && is_non_finite == 0) {
      is_non_finite = 1;
      ++non_finite;
      ++run;
    }
    is_zero = are_most_zero ? 1 : 0;
  }
};

/// Replaces each gradient that contains NaN or infinity by zeros, and writes to no other. Call it
/// just before the optimizer. Ranks with equal gradients decide alike, without a collective.
void guard_update(std::span<const GradientView> gradients, GuardCounts& counts,
                  GuardOptions options = {});

/// Returns the largest absolute value in each vector: NaN if it has one, and 0 if it is empty.
std::vector<double> largest_magnitudes(std::span<const VectorView> vectors);

namespace cuda {

/// Returns new counts in pinned host memory. They are never freed, because a CUDA graph may write
/// them at any later time. @throws CudaError
GuardCounts& make_guard_counts();

/// Returns such counts as far as the device has written them, without waiting for it.
GuardCounts read_guard_counts(GuardCounts& counts);

/// byzccl::guard_update on the stream's device, which must be current. It enqueues two kernels for
/// every 160 gradients of a dtype, a memset and one more kernel. Nothing synchronises, and a CUDA
/// graph can capture the call as it can cuda::aggregate.
/// @param counts  the result of make_guard_counts()
/// @throws CudaError
void guard_update(std::span<const GradientView> gradients, GuardCounts& counts, CUstream_st* stream,
                  GuardOptions options = {});

/// byzccl::largest_magnitudes on the stream's device, which must be current. It waits for the
/// stream once. @throws CudaError
std::vector<double> largest_magnitudes(std::span<const VectorView> vectors, CUstream_st* stream);

}  // namespace cuda

namespace rules {

/// The bits of an element. Without the sign, they are ordered as the absolute values are, and those
/// of NaN are above those of infinity.
template <class T>
using MagnitudeBits =
    std::conditional_t<sizeof(T) == 2, std::int16_t,
                       std::conditional_t<sizeof(T) == 4, std::int32_t, std::int64_t>>;

template <class T>
inline constexpr MagnitudeBits<T> kWithoutSign = std::numeric_limits<MagnitudeBits<T>>::max();

/// Returns the bits of that absolute value as a float64, so that all dtypes compare alike.
template <class T>
BYZCCL_HD std::int64_t widen_magnitude(MagnitudeBits<T> bits) {
  const auto value = static_cast<double>(widen(std::bit_cast<T>(bits)));
  return std::bit_cast<std::int64_t>(value) & kWithoutSign<double>;  // NaN may get any sign.
}

}  // namespace rules
}  // namespace byzccl
