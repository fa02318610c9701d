// SPDX-License-Identifier: MIT
// What the core knows about the NCCL of this process, to which it is not linked.

#pragma once

#include <atomic>

namespace byzccl::transport {

/// Whether a sum may be given a PlainSum::factor. The NCCL transport sets it when it is made. It is
/// the same on all ranks, because NCCL refuses peers of another version.
[[gnu::visibility("default")]] inline std::atomic<bool> sums_take_factors{false};

}  // namespace byzccl::transport
