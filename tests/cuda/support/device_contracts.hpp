// SPDX-License-Identifier: MIT
// The emulated devices as a testbed of support/contracts.hpp, and the contract that only they
// have.

#pragma once

#include <functional>

#include "support/contracts.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::test::contracts {

/// Ranks over the NCCL emulator, each with a stream of its own. Fused paths need a device per rank.
Testbed on_devices(Way way = Way::kControl);

/// If a rank aborts during a call, every other rank blames it, and the caller's work behind wait()
/// sees only NaN. With integrity checks, wait() itself raises the error. So does that of a later
/// call on every path.
/// @param is_waiting  is called once the group only waits for the news of the abort
void check_abort(
    const CommunicatorOptions& path, Way way, const std::function<void()>& is_waiting = [] {});

}  // namespace byzccl::test::contracts
