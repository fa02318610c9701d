// SPDX-License-Identifier: MIT
// The store that a Gloo backend exchanges its addresses over while it connects.

#pragma once

#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

/// Adapts a TimedStore to c10d::Store. Every call has the TimedStore's timeout, and give_up() ends
/// waits.
///
/// For each interface, Gloo writes a key that ends with its rank, and reads those of all ranks one
/// by one. Each value has 8 bytes for every rank, but they hardly differ. So this class gathers
/// them into one packed table, and answers Gloo from that. Other keys pass through.
class RendezvousStore : public c10d::Store {
 public:
  /// @param prefix          keeps apart the backends that connect over one store
  /// @param shortest_pause  between two polls, because many backends may connect at the same time
  RendezvousStore(std::shared_ptr<TimedStore> timed, const std::string& prefix, int rank, int size,
                  Clock::duration shortest_pause)
      : timed_(std::move(timed)),
        prefix_("gloo/" + prefix),
        rank_(rank),
        size_(size),
        shortest_pause_(shortest_pause) {}

  c10::intrusive_ptr<c10d::Store> clone() override;
  using c10d::Store::set;
  void set(const std::string& key, const std::vector<uint8_t>& value) override;
  std::vector<uint8_t> get(const std::string& key) override;
  int64_t add(const std::string& key, int64_t value) override;
  bool deleteKey(const std::string& key) override;
  bool check(const std::vector<std::string>& keys) override;
  int64_t getNumKeys() override;
  void wait(const std::vector<std::string>& keys) override;
  void wait(const std::vector<std::string>& keys,
            const std::chrono::milliseconds& timeout) override;

  /// Makes current and later waits for missing keys fail.
  void give_up() { given_up_ = true; }
  /// Removes what this rank has written. Call it once all ranks have connected.
  void remove_keys();

 private:
  struct Table {
    StoreGather gather;
    std::vector<std::string> values = {};  ///< by rank; empty until all ranks have written
  };

  std::optional<std::string> read(const std::string& key);

  std::shared_ptr<TimedStore> timed_;
  const std::string prefix_;
  const int rank_;
  const int size_;
  const Clock::duration shortest_pause_;
  std::atomic<bool> given_up_ = false;
  std::mutex mutex_;
  std::map<std::string, Table> tables_;  ///< by the part of the keys before the rank
  std::vector<std::string> other_keys_;
};

}  // namespace byzccl::torch
