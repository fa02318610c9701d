// SPDX-License-Identifier: MIT
// Lets the core add advice to a framework's exception, whose type the program expects.

#pragma once

#include <string>

namespace byzccl {

/// A second base class for such an exception.
class AdvisableError {
 public:
  virtual ~AdvisableError() = default;
  /// Appends `advice` to the exception's message.
  virtual void advise(const std::string& advice) = 0;
};

}  // namespace byzccl
