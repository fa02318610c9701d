// SPDX-License-Identifier: MIT
// QuorumLostError in the namespace of the extension. This header includes no torch header.

#pragma once

#include <byzccl/recovery_errors.hpp>

namespace byzccl::torch {

using byzccl::QuorumLostError;

}  // namespace byzccl::torch
