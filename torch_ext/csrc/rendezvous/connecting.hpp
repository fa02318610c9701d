// SPDX-License-Identifier: MIT
// Connects a Gloo backend on a detached thread, which the caller can abandon.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <chrono>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <utility>

#include "torch_ext/csrc/rendezvous/rendezvous_store.hpp"

namespace byzccl::torch {

/// Gloo waits for its peers one by one, each up to the timeout, and for the store without any
/// timeout. A caller that cannot wait any longer abandons this object, whose thread ends by itself.
class Connecting : public std::enable_shared_from_this<Connecting> {
 public:
  enum class ConnectResult { kConnected, kNoDevice, kNotConnected };

  /// @param own          Unless it is empty, the ranks gather these bytes once they have connected.
  ///                     They must have the same length on all ranks.
  /// @param beside_nccl  as in eager_gloo()
  Connecting(c10::intrusive_ptr<RendezvousStore> store, int rank, int size,
             std::chrono::milliseconds timeout, std::string own, bool beside_nccl)
      : store_(std::move(store)),
        rank_(rank),
        size_(size),
        timeout_(timeout),
        beside_nccl_(beside_nccl),
        gathered_(std::move(own)) {}

  void start();
  /// Waits until `moment` at the latest, and returns whether the attempt has ended.
  bool done_by(Deadline moment);
  /// Whether Gloo has found an address of this machine. Until then it is resolving the host name,
  /// which does not depend on other ranks.
  bool has_device() const { return has_device_; }

  // Valid once done_by() has returned true:
  ConnectResult outcome() const { return outcome_; }
  const std::string& message() const { return message_; }
  c10::intrusive_ptr<c10d::Backend> take() { return std::move(backend_); }
  const std::string& gathered() const { return gathered_; }

 private:
  void connect() noexcept;

  const c10::intrusive_ptr<RendezvousStore> store_;
  const int rank_;
  const int size_;
  const std::chrono::milliseconds timeout_;
  const bool beside_nccl_;
  std::string gathered_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::atomic<bool> has_device_ = false;
  bool done_ = false;
  ConnectResult outcome_ = ConnectResult::kNoDevice;
  std::string message_;
  c10::intrusive_ptr<c10d::Backend> backend_;
};

}  // namespace byzccl::torch
