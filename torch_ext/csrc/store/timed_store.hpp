// SPDX-License-Identifier: MIT
// A store over a c10d::Store.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <chrono>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

#include "csrc/recovery/key_store.hpp"

namespace byzccl::torch {

/// Every call ends within `limit`: a TCPStore whose host is stopped answers nothing and has no time
/// limit of its own. After a call without an answer, later calls throw at once until that answer
/// has come. Calls may come from any thread.
///
/// It asks over the connection that `store` has. Another one would cost a descriptor, and both ends
/// of a TCPStore look up the name of the other when they connect: where the name server is slow,
/// the host serves nobody meanwhile. Only when another thread keeps that connection busy (it waits
/// for a key) does the store open one of its own.
///
/// A question may be put to the store twice, and late: it must be safe to repeat. Remove no key
/// that another process may be reading: a get() that finds it gone waits for it, on the shared
/// connection, for as long as the c10d::Store waits.
class TimedStore : public recovery::KeyStore {
 public:
  /// `host` is what host() says.
  TimedStore(c10::intrusive_ptr<c10d::Store> store, std::chrono::milliseconds limit, int host = -1);

  void put(const std::string& key, const std::string& value) override;
  std::optional<std::string> get(const std::string& key) override;
  std::string put_first(const std::string& key, const std::string& value) override;
  int host() const override { return host_; }

  /// [keys] as get() has them. One question if all are there: n ranks read n keys each.
  std::vector<std::optional<std::string>> get_all(const std::vector<std::string>& keys);
  bool has(const std::vector<std::string>& keys) override;
  void remove(const std::vector<std::string>& keys) override;

 private:
  using Answer = std::optional<std::vector<std::string>>;  ///< nothing: a key is missing
  using Question = std::function<Answer(c10d::Store&)>;
  struct Lines;
  struct Call;

  Answer ask(Question question);
  /// On a thread of its own, which owns all that it touches and ends when the connection does.
  static void start(std::shared_ptr<Lines> lines, bool own, std::shared_ptr<Call> call);

  std::shared_ptr<Lines> lines_;
  std::chrono::milliseconds limit_;
  const int host_;
  std::atomic<bool> busy_ = false;
  std::mutex mutex_;
  std::shared_ptr<Call> unanswered_;  ///< the last call that timed out; guarded by mutex_
};

}  // namespace byzccl::torch
