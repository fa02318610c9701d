// SPDX-License-Identifier: MIT
// The library's exceptions in Python.

#pragma once

#include <torch/csrc/utils/pybind.h>

#include <exception>
#include <vector>

#include "byzccl_drift.hpp"

namespace byzccl::torch {

/// Sets Python's error to an exception of the library. @throws any other, as it is
void translate(std::exception_ptr error);

/// As byzccl.Drift.
py::list to_python(const std::vector<Drift>& drifts);

}  // namespace byzccl::torch
