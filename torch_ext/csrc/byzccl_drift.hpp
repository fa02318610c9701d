// SPDX-License-Identifier: MIT
// DriftError in the namespace of the extension. This header includes no torch header.

#pragma once

#include <byzccl/recovery_errors.hpp>

namespace byzccl::torch {

using byzccl::Drift;
using byzccl::DriftError;

}  // namespace byzccl::torch
