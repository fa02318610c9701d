// SPDX-License-Identifier: MIT
// Finds out where a store is hosted, and keeps it alive for other ranks after a failure.

#pragma once

#include <string>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

/// Returns "the store at 10.0.0.7:29500", "the store at /tmp/file", or just "the store".
std::string name_of(c10d::Store& store);

bool is_tcp_store(c10d::Store& store);

/// Whether `store` is a TCPStore that this process hosts, and that therefore ends with it.
bool hosts(c10d::Store& store);

/// Call this after a failure; `timed` wraps `store`. If this process hosts the store, it waits
/// until the other ranks have written all of `keys`, which they do once they have read what they
/// need. It also returns when the last rank has removed the key `own`, or after 5 s. With more than
/// 64 keys, that limit is 15 s and 4 ms for each.
/// @throws Error if the store fails
void stay_for_readers(c10d::Store& store, TimedStore& timed, const std::vector<std::string>& keys,
                      const std::string& own);

}  // namespace byzccl::torch
