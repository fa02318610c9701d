// SPDX-License-Identifier: MIT
// The error of a ring whose buffers cannot be allocated, whether it is fused or not.

#pragma once

#include <byzccl/error.hpp>
#include <cstddef>
#include <exception>
#include <new>
#include <stdexcept>
#include <string>
#include <string_view>

#include "csrc/base/advisable_error.hpp"

namespace byzccl {

/// A std::bad_alloc that has a message.
class ExplainedBadAlloc : public std::bad_alloc {
 public:
  explicit ExplainedBadAlloc(const std::string& message) : message_(message) {}
  const char* what() const noexcept override { return message_.what(); }

 private:
  std::runtime_error message_;  // Unlike a string, it is copied without an exception.
};

/// Returns allocate(), which allocates some of a ring's buffers.
/// @param bytes  the size of all buffers that the ring needs at once, as far as it is known
/// @throws what allocate() throws. For a lack of memory, the message gives the size and the remedy
template <class Allocate>
auto allocate_for_ring(std::size_t bytes, const Allocate& allocate) {
  const auto advice = [&] {
    constexpr std::size_t kMebibyte = std::size_t{1} << 20;
    return concat(
        "the ring's buffers of at least ", (bytes + kMebibyte - 1) / kMebibyte,
        " MiB could not be allocated. Use the algorithm \"sharded\", which gives the same "
        "result with less memory.");
  };
  const auto explain = [&](const std::exception& cause) {
    return concat(advice(), " The allocator reported: ", cause.what());
  };
  try {
    return allocate();
  } catch (const std::bad_alloc& cause) {
    throw ExplainedBadAlloc(explain(cause));
  } catch (const CudaError& cause) {
    // An allocation also reports any earlier failure of the device.
    if (!std::string_view(cause.what()).ends_with("out of memory")) throw;
    throw CudaError(explain(cause));
  } catch (AdvisableError& cause) {
    cause.advise(advice());
    throw;
  }
}

}  // namespace byzccl
