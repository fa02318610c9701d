// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/transport/gloo_backend.hpp"

#include <sched.h>
#include <algorithm>
#include <byzccl/control_address.hpp>
#include <byzccl/error.hpp>
#include <csignal>
#include <cstdlib>
#include <optional>
#include <sstream>
#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroupWrapper.hpp>
#include <utility>

#include "torch_ext/csrc/common/torch_version.hpp"

namespace byzccl::torch {

using Gloo = c10d::ProcessGroupGloo;

std::vector<std::string> gloo_interfaces() {
  const char* const set = std::getenv("GLOO_SOCKET_IFNAME");
  std::vector<std::string> names;
  std::istringstream text(set == nullptr ? "" : set);
  for (std::string name; std::getline(text, name, ',');) names.push_back(name);
  return names;
}

namespace {

/// Gloo writes to connections that a peer may have closed, which by default ends the process. With
/// the signal ignored, as Python ignores it, the write fails and the peer counts as lost.
void survive_closed_connections() {
  struct sigaction action {};
  if (sigaction(SIGPIPE, nullptr, &action) == 0 && action.sa_handler == SIG_DFL) {
    std::signal(SIGPIPE, SIG_IGN);
  }
}

/// Threads that start while this object lives do not preempt other threads when they wake up.
///
/// Gloo writes to a connection under a lock, and its I/O thread spins on that lock once the peer's
/// response has arrived. When ranks share CPUs, the write wakes a peer's thread, which by default
/// preempts the writer while it holds the lock. All ranks then spin until the writer runs again.
/// With one CPU per rank this makes no difference.
class PoliteThreads {
 public:
  PoliteThreads() : polite_(sched_getscheduler(0) == SCHED_OTHER && set(SCHED_BATCH)) {}
  ~PoliteThreads() {
    if (polite_) set(SCHED_OTHER);
  }
  PoliteThreads(const PoliteThreads&) = delete;
  PoliteThreads& operator=(const PoliteThreads&) = delete;

 private:
  static bool set(int policy) {
    const sched_param none{};
    return sched_setscheduler(0, policy, &none) == 0;
  }
  const bool polite_;
};

class VoterBackend final : public c10d::Backend {
 public:
  VoterBackend(c10::intrusive_ptr<Backend> members, c10::intrusive_ptr<Backend> counterparts,
               int row_length, int size)
      : Backend(counterparts->getRank() * row_length + members->getRank() % row_length, size),
        row_length_(row_length),
        first_member_(getRank() - members->getRank()),
        members_(std::move(members)),
        counterparts_(std::move(counterparts)) {}

  c10::intrusive_ptr<c10d::Work> send(std::vector<at::Tensor>& tensors, int peer,
                                      int tag) override {
    const auto [backend, rank] = way_to(peer);
    return backend->send(tensors, rank, tag);
  }
  c10::intrusive_ptr<c10d::Work> recv(std::vector<at::Tensor>& tensors, int peer,
                                      int tag) override {
    const auto [backend, rank] = way_to(peer);
    return backend->recv(tensors, rank, tag);
  }

  bool reaches(int peer) const {
    return is_member(peer) || peer % row_length_ == getRank() % row_length_;
  }
  Backend& members() { return *members_; }

 private:
  bool is_member(int peer) const {
    return peer >= first_member_ && peer < first_member_ + members_->getSize();
  }

  std::pair<Backend*, int> way_to(int peer) {
    BYZCCL_CHECK(reaches(peer), "with ranks_per_voter, rank ", getRank(),
                 " has no connection to rank ", peer);
    if (is_member(peer)) return {members_.get(), peer - first_member_};
    return {counterparts_.get(), peer / row_length_};
  }

  const int row_length_;
  const int first_member_;
  const c10::intrusive_ptr<Backend> members_;
  const c10::intrusive_ptr<Backend> counterparts_;
};

}  // namespace

c10::intrusive_ptr<c10d::Backend> eager_gloo(const c10::intrusive_ptr<c10d::Store>& store, int rank,
                                             int size, std::chrono::milliseconds timeout,
                                             const std::function<void()>& on_devices,
                                             bool beside_nccl) {
  survive_closed_connections();
  const PoliteThreads polite;
  constexpr bool kLazy = false;
  auto options = Gloo::Options::create(timeout);
  for (const std::string& name : gloo_interfaces()) {
    options->devices.push_back(Gloo::createDeviceForInterface(name, kLazy));
  }
  if (options->devices.empty()) {
    const std::optional<std::string> address = control_address(beside_nccl);
    options->devices.push_back(address ? Gloo::createDeviceForHostname(*address, kLazy)
                                       : Gloo::createDefaultDevice(kLazy));
  }
  options->threads = 2 * static_cast<int>(options->devices.size());
  on_devices();
  return c10::make_intrusive<Gloo>(store, rank, size, std::move(options));
}

c10::intrusive_ptr<c10d::Backend> join_for_voters(c10::intrusive_ptr<c10d::Backend> members,
                                                  c10::intrusive_ptr<c10d::Backend> counterparts,
                                                  int row_length, int size) {
  return c10::make_intrusive<VoterBackend>(std::move(members), std::move(counterparts), row_length,
                                           size);
}

bool is_gloo(const c10d::Backend& backend) {
  return dynamic_cast<const Gloo*>(&backend) != nullptr ||
         dynamic_cast<const VoterBackend*>(&backend) != nullptr;
}

std::optional<std::uint32_t> next_gloo_tag(const c10d::Backend& backend) {
  struct Subclass : Gloo {
    using Gloo::collectiveCounter_;
  };
  const auto* const gloo = dynamic_cast<const Gloo*>(&backend);
  if (gloo == nullptr) return std::nullopt;
  return gloo->*&Subclass::collectiveCounter_;
}

c10::intrusive_ptr<c10d::Backend> without_debug_wrapper(c10::intrusive_ptr<c10d::Backend> backend) {
  const auto* const wrapper = dynamic_cast<const c10d::ProcessGroupWrapper*>(backend.get());
  return wrapper != nullptr ? wrapper->getWrappedPg() : std::move(backend);
}

bool reaches(const c10d::Backend& backend, int peer) {
  const auto* const joined = dynamic_cast<const VoterBackend*>(&backend);
  return joined == nullptr || joined->reaches(peer);
}

std::size_t connection_sets(c10d::Backend& backend) {
  if (auto* const joined = dynamic_cast<VoterBackend*>(&backend)) {
    return connection_sets(joined->members());
  }
  auto* const gloo = dynamic_cast<Gloo*>(&backend);
  return gloo == nullptr ? 1 : std::max<std::size_t>(1, gloo->getOptions()->devices.size());
}

c10::intrusive_ptr<c10d::Backend::Options> copy_options(c10d::Backend& backend) {
#if BYZCCL_TORCH_SINCE(14)
  return backend.getBackendOptions()->clone();
#else
  auto* const gloo = dynamic_cast<Gloo*>(&backend);
  if (gloo == nullptr) return backend.getBackendOptions();
  return c10::make_intrusive<Gloo::Options>(*gloo->getOptions());
#endif
}

}  // namespace byzccl::torch
