// SPDX-License-Identifier: MIT
// The paths that an all_reduce between devices may take.

#pragma once

#include <cstdint>
#include <string_view>

namespace byzccl {

enum class FusedPath : std::uint8_t {
  kMessages,
  kOneShot,  ///< one kernel per rank, which receives all vectors; for small vectors
  kKernel,   ///< one kernel per rank, which runs the communicator's algorithm
};

constexpr std::string_view to_text(FusedPath path) {
  constexpr std::string_view kNames[] = {"messages", "one-shot", "kernel"};
  return kNames[static_cast<std::uint8_t>(path)];
}

}  // namespace byzccl
