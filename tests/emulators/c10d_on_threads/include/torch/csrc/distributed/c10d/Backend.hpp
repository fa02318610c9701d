// SPDX-License-Identifier: MIT
#pragma once

#include <torch/csrc/distributed/c10d/Store.hpp>

namespace c10d {

class Backend {
 public:
  struct Options {};
  virtual ~Backend() = default;
};

}  // namespace c10d
