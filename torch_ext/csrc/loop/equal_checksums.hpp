// SPDX-License-Identifier: MIT
// Compares tensors between the ranks of a C++ loop, with any options of its communicator.

#pragma once

#include <ATen/ATen.h>

#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/tensor/blocking_reduction.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"

namespace byzccl::torch {

/// Compares checksums in one small reduction, and waits for it. All ranks get the same answer.
/// @throws MismatchError if the other ranks make another call now
inline bool have_equal_checksums(const std::vector<at::Tensor>& tensors,
                                 Communicator& communicator) {
  const at::Tensor checksum = digests({digests(tensors)});
  const at::Tensor bits = checksum.bitwise_right_shift(at::arange(64, at::kLong)).bitwise_and(1);
  const at::Tensor mean = bits.to(communicator.device(), at::kDouble);
  reduce_whole(communicator, Rule::parse("mean"), {mean}, {.exact = true});
  return (mean.cpu() - bits).abs().max().item<double>() < 0.5 / communicator.size();
}

}  // namespace byzccl::torch
