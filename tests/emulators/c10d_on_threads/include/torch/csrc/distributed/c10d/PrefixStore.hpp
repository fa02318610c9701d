// SPDX-License-Identifier: MIT
// The keys of an emulated store that begin with a prefix.

#pragma once

#include "c10d_on_threads/c10d.hpp"

namespace c10d {

class PrefixStore final : public byzccl::test::EmulatedStore {
 public:
  PrefixStore(const std::string& name, const c10::intrusive_ptr<Store>& store)
      : EmulatedStore(dynamic_cast<const EmulatedStore&>(*store), name + "/") {}
};

}  // namespace c10d
