// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/rendezvous/connecting.hpp"

#include <exception>
#include <thread>
#include <utility>

#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"

namespace byzccl::torch {

Connecting::Connecting(std::shared_ptr<TimedStore> timed, int rank, int size,
                       std::chrono::milliseconds timeout, std::string prefix, bool beside_nccl)
    : store_(c10::make_intrusive<RendezvousStore>(std::move(timed), std::move(prefix))),
      rank_(rank),
      size_(size),
      timeout_(timeout),
      beside_nccl_(beside_nccl) {}

void Connecting::start() {
  std::thread([self = shared_from_this()] { self->connect(); }).detach();
}

void Connecting::connect() noexcept {
  std::string message;
  bool connected = false;
  c10::intrusive_ptr<c10d::Backend> backend;
  try {
    backend =
        eager_gloo(store_, rank_, size_, timeout_, [this] { has_device_ = true; }, beside_nccl_);
    connected = true;
  } catch (const std::exception& error) {
    message = message_of(error);
  } catch (...) {
    message = "Gloo failed without saying why";
  }
  const std::lock_guard lock(mutex_);
  outcome_ = connected     ? ConnectResult::kConnected
             : has_device_ ? ConnectResult::kNotConnected
                           : ConnectResult::kNoDevice;
  message_ = std::move(message);
  backend_ = std::move(backend);
  done_ = true;
  changed_.notify_all();
}

bool Connecting::done_by(Deadline moment) {
  std::unique_lock lock(mutex_);
  return changed_.wait_until(lock, moment, [this] { return done_; });
}

}  // namespace byzccl::torch
