// SPDX-License-Identifier: MIT
// A store whose keys can be removed.

#pragma once

#include <string>
#include <vector>

#include "byzccl/transport.hpp"

namespace byzccl::recovery {

class KeyStore : public Store {
 public:
  /// Whether all of `keys` are there. Never waits for them.
  virtual bool has(const std::vector<std::string>& keys) = 0;
  /// Keys that are not there are passed over.
  virtual void remove(const std::vector<std::string>& keys) = 0;
};

}  // namespace byzccl::recovery
