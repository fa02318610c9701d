// SPDX-License-Identifier: MIT
// The part of the Python module byzccl._C by which replicas are compared, and processes join a job.

#pragma once

#include <torch/csrc/utils/pybind.h>

namespace byzccl::torch {

/// Adds Assembly, and the functions of exchanges.hpp and drift.hpp.
void bind_replicas(py::module_& m);

}  // namespace byzccl::torch
