// SPDX-License-Identifier: MIT
// The exchange of short host messages while a transport is created.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <vector>

namespace byzccl::nccl {

/// Sends row k of `out` to rank k, for every peer that `control` reaches, and returns the rows that
/// they have sent. The other rows are those of `out`.
std::vector<std::byte> all_to_all(Transport& control, const std::vector<std::byte>& out,
                                  Deadline deadline);

}  // namespace byzccl::nccl
