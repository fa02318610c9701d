// SPDX-License-Identifier: MIT
// Compares two results of an operator where they are, and decides later whether rounding explains
// their difference. Let u be the unit roundoff of the call's narrowest dtype, and M the largest
// magnitude in the result. A difference in an element x is an error if it exceeds this limit:
//
//   pointwise, casts, optimizers, integers   0
//   norms, softmax, reductions, attention    4 u |x| + 2^-12 M
//   any of these with rotated rows           4 u |x| + max(2 u, 2^-12) M
//   convolutions, other products, declared   4 u |x| + max(4 u, 2^-12) M
//   the same on CUDA                         4 u |x| + 32 max(u, 2^-12) M
//   mm, addmm, bmm, baddbmm                  u (8 |x| + 2 P + 4 Q), and the accumulator's error
//
// In float64, 2^-36 replaces 2^-12. Where a result can cancel and the order can vary, a share of
// the first operand's magnitude is added. For a matrix product, the element that differs most is
// computed in float64. P is the sum of the magnitudes of its 64 partial sums, and Q the root of the
// sum of its squared terms.

#pragma once

#include <byzccl/verification.hpp>
#include <cstdint>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "torch_ext/csrc/verify/rows.hpp"

namespace byzccl::torch::verify {

/// Page-locked memory for the measurements of CUDA devices. It is allocated in large pieces,
/// because an allocation can wait for the device. The class is thread-safe.
class PinnedMemory {
 public:
  at::Tensor take(std::int64_t bytes);
  /// Call this before a kernel on the device's current stream writes to a piece. Torch then reuses
  /// its memory only after that kernel. Under unified addressing, kernels take the host's pointer.
  static void record_current_stream(const at::Tensor& piece, at::Device device);

 private:
  std::mutex mutex_;
  at::Tensor rest_;
};

/// The comparisons of one call, which share a launch on its GPU. The CPU compares at once.
class ComparisonBatch {
 public:
  explicit ComparisonBatch(PinnedMemory& pinned) : pinned_(pinned) {}

  /// Returns host memory to which the device's current stream can write.
  at::Tensor allocate(std::int64_t bytes, at::Device device);
  /// x and y own the arrays, and are kept until launch().
  void add(const verification::Compared& pair, const at::Tensor& x, const at::Tensor& y);
  /// Enqueues what has been added on the current stream.
  void launch();

 private:
  PinnedMemory& pinned_;
  std::vector<verification::Compared> pairs_;
  Tensors owners_;
};

struct Outcome {
  enum Kind { kRight, kUnrepeatable, kWrong };
  Kind kind = kRight;
  std::string evidence = {};  ///< the rest of a sentence about the operator
};

/// Whether the elements of this result can be computed in float64.
bool has_reference(const Call& call, const at::Tensor& result);

/// Whether the tensor has one of the four dtypes in which rounding is measured.
bool is_real(const at::Tensor& x);

/// It keeps no device memory: torch.compile's CUDA graphs allow no stray allocation in their pool.
class Comparison {
 public:
  /// Adds the comparison of `own`, a result of `call`, with `other` to the batch.
  /// @param axis  along which the rows of `other` are rotated, or null
  /// @param seed  if it is given, samples of a matrix product are also compared with float64
  Comparison(const Call& call, at::Tensor own, at::Tensor other, const Axis* axis,
             std::optional<std::uint64_t> seed, ComparisonBatch& batch);

  /// The batch must have been launched, and its stream must have finished it.
  Outcome outcome() const;

 private:
  struct Measurements;

  void set_limits(const Call& call, const at::Tensor& own);
  bool exceeds_rounding(const Measurements& found) const;
  double accumulation_error(const verification::Reference& element) const;
  bool is_apart(const verification::Reference& element, double x, double y, double unit,
                double input_unit) const;
  std::string compare_samples(const Measurements& found) const;

  at::Tensor measurements_;  ///< on the host; undefined if the results are known to be equal
  at::ScalarType dtype_;
  std::int64_t elements_;
  bool is_rotated_;
  bool must_be_equal_ = false;
  bool is_deterministic_ = false;
  /// Rounding explains these shares of an element, of the result, and of the operand that cancels.
  double of_element_ = 0, of_result_ = 0, of_operand_ = 0;

  int samples_ = 0;  ///< It is positive for a matrix product, which the other members describe.
  double depth_ = 0;
  double input_unit_ = 0;  ///< the relative error with which the kernel may read its operands
  double sum_unit_ = 0;    ///< the relative error of one addition
  bool has_factors_ = false;
};

}  // namespace byzccl::torch::verify
