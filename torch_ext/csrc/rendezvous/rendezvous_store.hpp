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

#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

/// Adapts a TimedStore to c10d::Store. Every call has the TimedStore's timeout, give_up() ends
/// waits, and written keys are recorded so that they can be removed.
class RendezvousStore : public c10d::Store {
 public:
  /// @param prefix  keeps apart the backends that connect over one store
  explicit RendezvousStore(std::shared_ptr<TimedStore> timed, std::string prefix = "")
      : timed_(std::move(timed)), prefix_(std::move(prefix)) {}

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
  /// The keys that this rank has written, with their prefix.
  std::vector<std::string> written();

 private:
  std::optional<std::string> read(const std::string& key);
  std::string in_store(const std::string& key) const { return "gloo/" + prefix_ + key; }

  std::shared_ptr<TimedStore> timed_;
  const std::string prefix_;
  std::atomic<bool> given_up_ = false;
  std::mutex mutex_;
  std::vector<std::string> written_;
  std::map<std::string, std::string> read_;
};

}  // namespace byzccl::torch
