// SPDX-License-Identifier: MIT
// Binds the class that adds up the steps of a run log for its readers.

#pragma once

#include <pybind11/pybind11.h>

namespace byzccl::torch {

void bind_health_steps(pybind11::module_& m);

}  // namespace byzccl::torch
