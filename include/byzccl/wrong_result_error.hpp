// SPDX-License-Identifier: MIT
// The error of a call whose result has failed its test.

#pragma once

#include <byzccl/checked_result.hpp>
#include <byzccl/error.hpp>

namespace byzccl {

/// The test of a result (CommunicatorOptions::tests_results) has found it harmful, so that it was
/// replaced by NaN. Every rank throws it. On the CPU the communicator stays usable. On a CUDA
/// device it ends, and the error may come from a later call.
class WrongResultError : public Error {
 public:
  using Error::Error;
  explicit WrongResultError(const CheckedResult& check)
      : Error("the result of a reduction was wrong, and is now NaN: " + check.reason() +
              ". Run `byzccl doctor --selftest` on the same hosts to find the faulty link") {}
};

}  // namespace byzccl
