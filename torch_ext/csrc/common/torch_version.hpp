// SPDX-License-Identifier: MIT
// The version of torch that this is compiled for. c10d::Backend changes with every minor version.

#pragma once

#include <torch/headeronly/version.h>

/// Whether torch is 2.MINOR or later.
#define BYZCCL_TORCH_SINCE(MINOR) (TORCH_VERSION_MAJOR > 2 || TORCH_VERSION_MINOR >= MINOR)

/// Whether c10d::Backend has completion hooks, which only torch 2.15 does.
#define BYZCCL_TORCH_HAS_COMPLETION_HOOKS (BYZCCL_TORCH_SINCE(15) && !BYZCCL_TORCH_SINCE(16))
