// SPDX-License-Identifier: MIT
// How the ranks agree on a text without waiting for each other.

#pragma once

#include <byzccl/error.hpp>
#include <string>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {

/// Returns the text that has reached the store first under `key`, or `own` if there is no store or
/// it fails.
inline std::string first_in_store(const Monitor& monitor, const std::string& key,
                                  const std::string& own) {
  std::string first = own;
  if (recovery::KeyStore* const store = monitor.store()) {
    monitor.block([&] {
      try {
        first = store->put_first(key, own);
      } catch (const Error&) {  // The next check reports a store that has failed.
      }
    });
  }
  return first;
}

}  // namespace byzccl::health
