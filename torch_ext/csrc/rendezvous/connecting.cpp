// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/rendezvous/connecting.hpp"

#include <ATen/ops/empty.h>

#include <exception>
#include <thread>
#include <utility>
#include <vector>

#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"

namespace byzccl::torch {
namespace {

std::string all_gather_bytes(c10d::Backend& backend, const std::string& own) {
  const at::Tensor table = at::empty({backend.getSize(), std::ssize(own)}, at::kByte);
  std::vector<at::Tensor> inputs{at::empty({std::ssize(own)}, at::kByte)};
  own.copy(static_cast<char*>(inputs.front().data_ptr()), own.size());
  std::vector<std::vector<at::Tensor>> outputs{table.unbind()};
  backend.allgather(outputs, inputs)->wait();
  return {static_cast<const char*>(table.data_ptr()), table.nbytes()};
}

}  // namespace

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
    if (!gathered_.empty()) gathered_ = all_gather_bytes(*backend, gathered_);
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
