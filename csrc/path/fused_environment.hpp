// SPDX-License-Identifier: MIT
// The environment variable BYZCCL_FUSED: 0, 1, or the path of a FusedTable file.

#pragma once

#include <byzccl/options.hpp>
#include <string>

namespace byzccl {

struct FusedEnvironment {
  Fused automatic = Fused::kAuto;  ///< what Fused::kAuto means
  std::string table;               ///< the text of a FusedTable, or empty
};

/// @throws InvalidArgument if the variable or the table is invalid
FusedEnvironment read_fused_environment();

}  // namespace byzccl
