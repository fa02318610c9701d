// SPDX-License-Identifier: MIT
#pragma once

#include <exception>

namespace c10 {

/// The emulator never throws this.
class Error : public std::exception {
 public:
  const char* what_without_backtrace() const noexcept { return what(); }
};

}  // namespace c10
