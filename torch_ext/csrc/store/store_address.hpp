// SPDX-License-Identifier: MIT
// Finds and describes the address of a c10d::Store.

#pragma once

#include <string>
#include <torch/csrc/distributed/c10d/Store.hpp>

namespace byzccl::torch {

/// Returns the store underneath any PrefixStore wrappers.
c10d::Store& bare_store(c10d::Store& store);

/// Returns "the store at 10.0.0.7:29500", "the store at /tmp/file", or just "the store".
std::string name_of(c10d::Store& store);

}  // namespace byzccl::torch
