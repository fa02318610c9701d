// SPDX-License-Identifier: MIT
// The transport of tests that observe or alter what a rank does. It wraps another one, and calls
// the hooks of a script.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstring>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "support/ranks.hpp"

namespace byzccl::test {

/// A message that rank `from` of `ranks` is about to send to `peer`.
struct Message {
  int from = 0;
  int ranks = 0;
  int peer = 0;
  Channel channel = Channel::kPayload;
  ContentTag tag = {};
  std::span<std::byte> source = {};  ///< the rank's own memory
  /// If set, it is sent instead of `source`. The inner transport must copy it during the send.
  std::optional<Bytes> altered = {};

  std::span<std::byte> sent() { return altered ? std::span(*altered) : source; }
  std::size_t size() const { return altered ? altered->size() : source.size(); }
  bool holds(Content content) const {
    return channel == Channel::kPayload && tag.content == content;
  }
  bool goes_to_next_rank() const { return peer == (from + 1) % ranks; }

  /// Returns a copy that is sent instead, so that the rank itself does not see a change.
  Bytes& alter() { return altered ? *altered : altered.emplace(source.begin(), source.end()); }
  /// Flips `bits` of one byte of that copy.
  void flip(std::size_t byte, int bits = 1) { alter().at(byte) ^= static_cast<std::byte>(bits); }
  /// Reads or replaces the beginning of the message.
  template <class T>
  T read() {
    T value;
    std::memcpy(static_cast<void*>(&value), sent().data(), sizeof value);
    return value;
  }
  template <class T>
  void write(const T& value) {
    std::memcpy(alter().data(), &value, sizeof value);
  }
};

/// Every hook may be null, and the call then only passes through.
struct Script {
  // These run before the inner transport's method, and may block or throw.
  std::function<void(Message& message)> before_send = {};
  std::function<void(int peer, void* data, Channel channel)> before_recv = {};
  std::function<void(const PlainSum& sum)> before_sum = {};
  std::function<void()> before_batch = {};  ///< An all-gather counts as one too.
  std::function<void()> before_store_write = {};

  // These run after it.
  std::function<void()> after_batch = {};
  std::function<void(void* table, std::size_t row_bytes)> after_all_gather = {};
  std::function<void()> after_abort = {};
  std::function<void()> after_stay_for_others = {};

  // These replace it.
  std::function<std::optional<std::string>(Store& inner, const std::string& key)> store_get = {};
  std::function<void(Transport& inner)> poll = {};
  std::function<bool(int peer)> reaches = {};
  std::function<bool()> let_go = {};
  std::function<std::shared_ptr<Device>()> make_device = {};
  std::shared_ptr<Store> store = {};
  std::shared_ptr<Transport> control = {};
};

class ScriptedTransport : public Transport {
 public:
  ScriptedTransport(std::shared_ptr<Transport> inner, Script script);
  ~ScriptedTransport() override;

  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override;
  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override;
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override;
  bool reaches(int peer) const override;
  bool has_sum() const override { return inner_->has_sum(); }
  void sum(const PlainSum& sum) override;
  std::shared_ptr<Collectives> split(int first, int stride, int size) override;
  void all_gather(void* table, std::size_t row_bytes) override;
  Store& store() override;
  void abort() noexcept override;
  void stay_for_others(const std::vector<int>& suspects) noexcept override;
  void start_batch() override;
  void end_batch() override;
  void await_device() override { inner_->await_device(); }
  /// If the inner transport is its own control transport, the script sees control messages too.
  Transport& control() override;
  void poll() override;
  bool let_go() const noexcept override;
  void interrupt_by(std::function<void()> check) override;

 protected:
  /// Calls Script::before_send, and sends the message over the inner transport.
  std::unique_ptr<Work> pass(int peer, const void* data, std::size_t bytes, Channel channel,
                             const ContentTag& tag);

 private:
  class ScriptedStore;
  std::shared_ptr<Device> make_device() override;

  const std::shared_ptr<Transport> inner_;
  const Script script_;
  const std::unique_ptr<Store> scripted_store_;
};

std::shared_ptr<Transport> scripted(std::shared_ptr<Transport> inner, Script script);

/// Returns the transports of a new local group, each with the script of its rank.
Transports scripted_group(int n, const std::function<Script(int rank)>& script_of);

}  // namespace byzccl::test
