// SPDX-License-Identifier: MIT
// Sets up a store among ranks that so far share only NCCL. NCCL itself cannot carry a store,
// because its messages fail together with the rank that they wait for.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <memory>

namespace byzccl::nccl {

/// All ranks must call it. If any of them cannot connect, all get a store that only throws
/// NoStoreError, because the others would blame that rank for its silence.
/// @throws the errors of `control`
std::unique_ptr<Store> set_up_store(Transport& control, std::chrono::milliseconds timeout);

}  // namespace byzccl::nccl
