// SPDX-License-Identifier: MIT
// A part of a large pointwise or foreach call, whose results have the same bits as in the whole.

#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "torch_ext/csrc/verify/call.hpp"

namespace byzccl::torch::verify {

/// It has whole entries of the lists, and perhaps a range of the elements of one more. Unlike rows,
/// it is chosen before the training's call, which may overwrite its operands.
class Sample {
 public:
  /// Returns nullopt if a smaller call might round differently, or if nothing fits.
  /// @param share  the most that it may have of the elements
  static std::optional<Sample> of(const Call& call, double share, std::uint64_t seed);

  /// The smaller call, whose operands are views of the training's.
  const Call& call() const { return call_; }
  /// Returns views of the training's results, in the order of those of call(). @throws Untestable
  Tensors among(const Tensors& results) const;
  double share() const { return share_; }

 private:
  explicit Sample(Call call) : call_(std::move(call)) {}
  /// Returns the range of a tensor that has the shape of the last entry, and any other as it is.
  at::Tensor cut(const at::Tensor& x) const;

  Call call_;
  std::size_t length_ = 1;             // the length of each list in the original call
  std::vector<std::int64_t> entries_;  // the indices of the sampled tensors in those lists
  at::Tensor partial_;                 // the last entry, if only a range of it is taken
  std::int64_t first_ = 0, count_ = 0;
  double share_ = 0;
};

}  // namespace byzccl::torch::verify
