// SPDX-License-Identifier: MIT
// The collective operations of a communicator.

#pragma once

#include <byzccl/error.hpp>
#include <cstdint>
#include <string>

namespace byzccl {

enum class Operation : std::uint8_t { kAllReduce, kReduce, kReduceScatter };

/// Returns "all_reduce", "reduce(root=1)" or "reduce_scatter".
inline std::string to_text(Operation operation, int root) {
  switch (operation) {
    case Operation::kReduce:
      return concat("reduce(root=", root, ")");
    case Operation::kReduceScatter:
      return "reduce_scatter";
    case Operation::kAllReduce:
      break;
  }
  return "all_reduce";
}

}  // namespace byzccl
