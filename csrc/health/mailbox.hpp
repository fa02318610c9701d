// SPDX-License-Identifier: MIT
// Carries texts from any rank to the one that writes the run log, through the job's store.
//
// A sender takes the first free one of the numbered keys. So the reader needs one request to learn
// that nothing has happened, however many ranks there are, and a rank without a text needs none.

#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>

#include "csrc/store/key_store.hpp"

namespace byzccl::health {

/// The class is thread-safe. Only open() and deliver() use the store, so that another thread can
/// make the requests, and a slow store delays no reduction.
class Mailbox {
 public:
  using Receive = std::function<void(const std::string&)>;

  /// Each request to `store` must have a timeout.
  Mailbox(std::shared_ptr<recovery::KeyStore> store, int subgroups);

  /// Makes this rank the reader. It drops old texts, because a store may outlive a run.
  void open();
  /// Only the first text of a topic arrives, as thousands of ranks may see the same thing.
  void send(const std::string& topic, const std::string& text);
  /// Lets the next deliver() look for new texts.
  void read();
  bool has_requests() const;
  /// Completes all requests, and passes each new text to `receive`. A failure ends the others.
  void deliver(const Receive& receive);

 private:
  struct Letter {
    std::string topic;
    std::string text;
  };

  void post(const Letter& letter);
  void fetch(const Receive& receive);
  std::optional<std::int64_t> first_unread();

  const std::shared_ptr<recovery::KeyStore> store_;
  const int capacity_;
  std::mutex delivering_;             // Lock it before `mutex_`.
  std::optional<std::int64_t> next_;  // guarded by `delivering_`
  mutable std::mutex mutex_;
  std::deque<Letter> letters_;
  bool is_read_due_ = false;
};

}  // namespace byzccl::health
