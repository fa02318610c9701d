// SPDX-License-Identifier: MIT
// A wrapper that adds a timeout to every call of a c10d::Store.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

#include "csrc/store/key_store.hpp"

namespace byzccl::torch {

/// Every call ends within `limit`. This is needed because a TCPStore whose host is suspended never
/// responds and has no timeout of its own. After a call times out, later calls throw immediately
/// until its response has arrived. The class is thread-safe.
///
/// Requests use the existing connection of `store`. A second one would cost a descriptor, and both
/// ends of a TCPStore resolve each other's name when they connect, during which a slow name server
/// stalls the host for all clients. The wrapper opens its own connection only when another thread
/// keeps the shared one busy by waiting for a key, and only with `may_connect`.
///
/// A request may reach the store twice, and late, so it must be idempotent. Do not remove a key
/// that another process may be reading: that could block its shared connection for the whole
/// timeout of the c10d::Store. Only get() on a TCPStore is safe from this.
class TimedStore : public recovery::KeyStore {
 public:
  /// `host` is the value that host() returns.
  TimedStore(c10::intrusive_ptr<c10d::Store> store, std::chrono::milliseconds limit, int host = -1,
             bool may_connect = true);

  void put(const std::string& key, const std::string& value) override;
  std::optional<std::string> get(const std::string& key) override;
  std::string put_first(const std::string& key, const std::string& value) override;
  int host() const override { return host_; }

  /// If all keys exist, they are read in one request. Use a StoreGather for a key of each rank.
  std::vector<std::optional<std::string>> get_all(const std::vector<std::string>& keys) override;
  bool has(const std::vector<std::string>& keys) override;
  void remove(const std::vector<std::string>& keys) override;
  /// Adds one to the decimal number under `key`, and returns the sum. That is not idempotent, so it
  /// throws InvalidArgument with `may_connect`.
  std::int64_t increment(const std::string& key);

 private:
  using Answer = std::optional<std::vector<std::string>>;  ///< nullopt: a key is missing
  using Question = std::function<Answer(c10d::Store&)>;
  struct Lines;
  struct Call;

  Answer ask(Question question);
  /// Runs `call` on a detached thread, which owns all that it uses and ends at the latest when the
  /// connection closes.
  static void start(std::shared_ptr<Lines> lines, bool own, std::shared_ptr<Call> call);

  std::shared_ptr<Lines> lines_;
  std::chrono::milliseconds limit_;
  const int host_;
  const bool may_connect_;
  std::atomic<bool> busy_ = false;
  std::mutex mutex_;
  std::shared_ptr<Call> unanswered_;  ///< the last call that timed out; guarded by mutex_
};

}  // namespace byzccl::torch
