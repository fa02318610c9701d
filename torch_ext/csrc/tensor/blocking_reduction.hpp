// SPDX-License-Identifier: MIT
// A complete, blocking reduction, for callers that may be interrupted but must not stop halfway.

#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// Replaces each tensor with its aggregate in one exchange, and waits for it. After survive() the
/// exchange is repeated without any ranks that are lost during it.
/// @throws as Communicator's calls
Pending reduce_whole(Communicator& communicator, const Rule& rule,
                     const std::vector<at::Tensor>& tensors, const Ballot& ballot = {});

}  // namespace byzccl::torch
