// SPDX-License-Identifier: MIT
// Lets any thread call a Python function as a rule, for as long as the interpreter runs.

#pragma once

#include "torch_ext/csrc/bindings/bindings.hpp"

namespace byzccl::torch {

/// Adds register_rule(), and the exit handler that ends the calls of its functions.
void bind_register_rule(py::module_& m);

}  // namespace byzccl::torch
