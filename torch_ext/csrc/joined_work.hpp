// SPDX-License-Identifier: MIT
// Several Works as one.

#pragma once

#include <torch/csrc/distributed/c10d/Work.hpp>
#include <vector>

namespace byzccl::torch {

using WorkPtr = c10::intrusive_ptr<c10d::Work>;

/// A Work that is done when all of `works` are. Null stands for a call that is done already. Its
/// future has no tensors.
WorkPtr join(std::vector<WorkPtr> works);

}  // namespace byzccl::torch
