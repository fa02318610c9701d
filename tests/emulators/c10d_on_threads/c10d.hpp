// SPDX-License-Identifier: MIT
// Emulates torch's store and Gloo for ranks that are threads, so that the extension's rendezvous
// code (torch_ext/csrc/rendezvous/meeting.cpp) runs in a simulation without torch.

#pragma once

#include <byzccl/transport.hpp>
#include <map>
#include <memory>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <utility>
#include <vector>

#include "csrc/store/key_store.hpp"
#include "torch_ext/csrc/rendezvous/rendezvous_store.hpp"

namespace byzccl::test {

/// Takes the place of a c10d::Store. A TimedStore over it uses `keys()`, below `prefix()`.
class EmulatedStore : public torch::RendezvousStore {
 public:
  using Contents = std::map<std::string, std::string>;

  /// @param contents  what `keys` holds; only listKeys() needs it
  EmulatedStore(std::shared_ptr<recovery::KeyStore> keys, const Contents* contents)
      : RendezvousStore(nullptr, "", 0, 1, {}), keys_(std::move(keys)), contents_(contents) {}
  EmulatedStore(const EmulatedStore& parent, const std::string& prefix)
      : RendezvousStore(nullptr, "", 0, 1, {}),
        keys_(parent.keys_),
        contents_(parent.contents_),
        prefix_(parent.prefix_ + prefix) {}

  const std::shared_ptr<recovery::KeyStore>& keys() const { return keys_; }
  const std::string& prefix() const { return prefix_; }
  std::vector<std::string> listKeys() override;

 private:
  const std::shared_ptr<recovery::KeyStore> keys_;
  const Contents* const contents_;
  const std::string prefix_;
};

c10::intrusive_ptr<c10d::Store> store_over(std::shared_ptr<recovery::KeyStore> keys,
                                           const EmulatedStore::Contents* contents = nullptr);

/// Takes the connections of a rank after the rendezvous. Their store is not the rendezvous store.
std::shared_ptr<Transport> take_end(c10d::Backend& backend);

}  // namespace byzccl::test
