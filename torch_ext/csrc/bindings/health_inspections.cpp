// SPDX-License-Identifier: MIT

#include <pybind11/pybind11.h>

namespace byzccl::torch {

void bind_health_inspections(pybind11::module_& /*m*/) {}

}  // namespace byzccl::torch
