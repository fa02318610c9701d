// SPDX-License-Identifier: MIT
// A transport that wraps another one, as a base class for tests that override a few methods.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <functional>
#include <memory>
#include <utility>
#include <vector>

#include "csrc/communicator/device_of.hpp"

namespace byzccl::test {

/// Forwards every call.
class PassingTransport : public Transport {
 public:
  explicit PassingTransport(std::shared_ptr<Transport> inner) : inner_(std::move(inner)) {}

  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    return inner_->send(peer, data, bytes, channel);
  }
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    return inner_->recv(peer, data, bytes, channel);
  }
  bool reaches(int peer) const override { return inner_->reaches(peer); }
  bool has_sum() const override { return inner_->has_sum(); }
  void sum(const PlainSum& sum) override { inner_->sum(sum); }
  std::shared_ptr<Collectives> split(int first, int stride, int size) override {
    return inner_->split(first, stride, size);
  }
  void all_gather(void* table, std::size_t row_bytes) override {
    inner_->all_gather(table, row_bytes);
  }
  Store& store() override { return inner_->store(); }
  void abort() noexcept override { inner_->abort(); }
  void stay_for_others(const std::vector<int>& suspects) noexcept override {
    inner_->stay_for_others(suspects);
  }
  void start_batch() override { inner_->start_batch(); }
  void end_batch() override { inner_->end_batch(); }
  void await_device() override { inner_->await_device(); }
  /// If the inner transport is its own control transport, control messages pass through this one
  /// too.
  Transport& control() override {
    Transport& control = inner_->control();
    return &control == inner_.get() ? *this : control;
  }
  void poll() override { inner_->poll(); }
  bool let_go() const noexcept override { return inner_->let_go(); }
  void interrupt_by(std::function<void()> check) override {
    inner_->interrupt_by(std::move(check));
  }

 protected:
  Transport& inner() { return *inner_; }

 private:
  std::shared_ptr<Device> make_device() override { return device_of(*inner_); }

  const std::shared_ptr<Transport> inner_;
};

}  // namespace byzccl::test
