// SPDX-License-Identifier: MIT
// Emulates torch's store and Gloo for ranks that are threads, so that the extension's rendezvous
// code (torch_ext/csrc/rendezvous/meeting.cpp) runs in a simulation without torch.

#pragma once

#include <byzccl/transport.hpp>
#include <memory>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>

#include "csrc/recovery/key_store.hpp"

namespace byzccl::test {

/// The store that a TimedStore asks for what `keys` has.
c10::intrusive_ptr<c10d::Store> store_over(std::shared_ptr<recovery::KeyStore> keys);

/// The connections of a rank that has met the others. Their store is not the one over which it has.
std::shared_ptr<Transport> take_end(c10d::Backend& backend);

}  // namespace byzccl::test
