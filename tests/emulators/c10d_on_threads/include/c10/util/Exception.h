// SPDX-License-Identifier: MIT
#pragma once

#include <exception>

namespace c10 {

/// Nothing throws it here.
class Error : public std::exception {
 public:
  const char* what_without_backtrace() const noexcept { return what(); }
};

}  // namespace c10
