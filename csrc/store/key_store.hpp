// SPDX-License-Identifier: MIT
// A store whose keys can be removed.

#pragma once

#include <optional>
#include <string>
#include <vector>

#include "byzccl/transport.hpp"

namespace byzccl::recovery {

class KeyStore : public Store {
 public:
  /// Whether all of `keys` exist. Never waits for them.
  virtual bool has(const std::vector<std::string>& keys) = 0;
  /// Returns get() of each key.
  virtual std::vector<std::optional<std::string>> get_all(const std::vector<std::string>& keys) {
    std::vector<std::optional<std::string>> values;
    values.reserve(keys.size());
    for (const std::string& key : keys) values.push_back(get(key));
    return values;
  }
  /// Ignores keys that do not exist.
  virtual void remove(const std::vector<std::string>& keys) = 0;
};

}  // namespace byzccl::recovery
