// SPDX-License-Identifier: MIT
// Emulates Gloo's rendezvous: each rank writes its address to the store, reads those of all other
// ranks, and waits until they have read its own.

#include <algorithm>
#include <byzccl/local_transport.hpp>
#include <byzccl/pause.hpp>
#include <map>
#include <string>
#include <utility>

#include "c10d_on_threads/c10d.hpp"
#include "torch_ext/csrc/rendezvous/connecting.hpp"
#include "torch_ext/csrc/store/store_host.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"

namespace byzccl {
namespace test {
namespace {

using std::chrono::milliseconds;

/// The connections among ranks that know the same addresses of each other.
struct Wires {
  explicit Wires(int size) : ends(local_transports(size)), ready(ends.size()) {}
  std::vector<std::shared_ptr<Transport>> ends;
  std::vector<bool> ready;
};

/// All ranks are in one simulation, and therefore on one OS thread.
std::shared_ptr<Wires> wires_among(const std::string& addresses, int size) {
  static thread_local std::map<std::string, std::weak_ptr<Wires>> all;
  std::erase_if(all, [](const auto& entry) { return entry.second.expired(); });
  std::shared_ptr<Wires> wires = all[addresses].lock();
  if (!wires) all[addresses] = wires = std::make_shared<Wires>(size);
  return wires;
}

class Gloo final : public c10d::Backend {
 public:
  Gloo(torch::RendezvousStore& store, int rank, int size) : rank_(rank), addresses_(size) {
    static thread_local int next_address = 0;
    store.set(std::to_string(rank), concat(next_address++, " "));
  }

  /// Polls once whether all ranks have connected.
  bool connects(torch::RendezvousStore& store) {
    if (!wires_) {
      std::string all;
      for (std::size_t peer = 0; peer < addresses_.size(); ++peer) {
        std::string& address = addresses_[peer];
        const std::string key = std::to_string(peer);
        if (address.empty() && store.check({key})) {
          const std::vector<uint8_t> value = store.get(key);
          address.assign(value.begin(), value.end());
        }
        if (address.empty()) return false;
        all += address;
      }
      wires_ = wires_among(all, static_cast<int>(addresses_.size()));
      wires_->ready[static_cast<std::size_t>(rank_)] = true;
    }
    return std::find(wires_->ready.begin(), wires_->ready.end(), false) == wires_->ready.end();
  }

  std::shared_ptr<Transport> take_end() {
    return std::move(wires_->ends[static_cast<std::size_t>(rank_)]);
  }

 private:
  const int rank_;
  std::vector<std::string> addresses_;
  std::shared_ptr<Wires> wires_;
};

}  // namespace

std::shared_ptr<Transport> take_end(c10d::Backend& backend) {
  return dynamic_cast<Gloo&>(backend).take_end();
}

}  // namespace test

namespace torch {

void Connecting::start() {
  has_device_ = true;
  backend_ = std::make_shared<test::Gloo>(*store_, rank_, size_);
}

/// Connecting progresses only while the rank waits for it, since no other code observes its
/// progress.
bool Connecting::done_by(Deadline moment) {
  while (!done_) {
    if (dynamic_cast<test::Gloo&>(*backend_).connects(*store_)) {
      outcome_ = ConnectResult::kConnected;
      done_ = true;
    } else if (Clock::now() >= moment) {
      break;
    } else {
      pause_for(std::chrono::milliseconds(1));
    }
  }
  return done_;
}

std::vector<std::string> gloo_interfaces() { return {}; }

c10::intrusive_ptr<c10d::Backend> join_for_voters(
    c10::intrusive_ptr<c10d::Backend> /*members*/,
    // NOLINTNEXTLINE(performance-unnecessary-value-param): The real function keeps it.
    c10::intrusive_ptr<c10d::Backend> /*counterparts*/, int /*row_length*/, int /*size*/) {
  throw Error("groups that survive losses have one rank in each voter");
}

// No rank hosts the emulated store.
bool hosts(c10d::Store&) { return false; }
void stay_for_readers(c10d::Store&, TimedStore&, const std::vector<std::string>&,
                      const std::string&) {}

}  // namespace torch
}  // namespace byzccl
