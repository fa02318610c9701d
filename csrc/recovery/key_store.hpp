// SPDX-License-Identifier: MIT
// A store whose keys can be removed.

#pragma once

#include <string>
#include <vector>

#include "byzccl/transport.hpp"

namespace byzccl::recovery {

class KeyStore : public Store {
 public:
  /// Whether all of `keys` exist. Never waits for them.
  virtual bool has(const std::vector<std::string>& keys) = 0;
  /// Ignores keys that do not exist.
  virtual void remove(const std::vector<std::string>& keys) = 0;
};

}  // namespace byzccl::recovery
