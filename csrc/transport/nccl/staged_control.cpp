// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/staged_control.hpp"

#include <algorithm>
#include <bit>
#include <cstring>
#include <functional>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include <array>
#include <exception>
#include <span>
#include <string_view>
#include "csrc/base/printable.hpp"
#include "csrc/device/cuda/host_words.hpp"
#include "csrc/faults/faults.hpp"
#include "csrc/faults/peer_errors.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "csrc/transport/endpoint.hpp"
#include "csrc/transport/nccl/all_to_all.hpp"
#include "csrc/transport/nccl/tcp_store.hpp"

namespace byzccl::nccl {
namespace {

constexpr std::chrono::microseconds kPoll{20};
constexpr std::chrono::milliseconds kStorePoll{1};  // Reading the store sends no message.

using std::chrono::milliseconds;

class NoStore final : public Store {
 public:
  explicit NoStore(std::string reason) : reason_(std::move(reason)) {}
  void put(const std::string&, const std::string&) override { refuse(); }
  std::optional<std::string> get(const std::string&) override { refuse(); }
  std::string put_first(const std::string&, const std::string&) override { refuse(); }

 private:
  [[noreturn]] void refuse() const { throw collective::NoStoreError(reason_); }
  const std::string reason_;
};

template <class T>
std::vector<T> gather_values(Transport& control, const T& own, milliseconds timeout) {
  return all_gather(control, std::span(&own, 1), Clock::now() + timeout);
}

/// Sets up a store among ranks that so far share only NCCL. NCCL itself cannot carry a store,
/// because its messages fail together with the rank that they wait for.
///
/// All ranks must call it. If any of them cannot connect, all get a store that only throws
/// NoStoreError, because the others would blame that rank for its silence.
/// @throws the errors of `control`
std::unique_ptr<Store> set_up_store(Transport& control, milliseconds timeout) {
  if (control.size() == 1) return std::make_unique<NoStore>("there is only one rank");
  std::array<char, 128> failure = {};
  const auto attempt = [&](const auto& step) {
    try {
      step();
    } catch (const std::exception& error) {
      std::string_view(error.what()).copy(failure.data(), failure.size());
    }
  };

  const std::vector<std::uint64_t> ids = gather_values(control, loopback_id(), timeout);
  StoreAccess access;
  std::shared_ptr<void> server;
  if (control.rank() == 0) {
    attempt([&] {
      StoreAccess own{host_address(std::ranges::count(ids, ids.front()) == control.size())};
      server = serve_store(own, control.size());
      access = own;
    });
  }
  access = gather_values(control, access, timeout).front();

  const milliseconds patience = std::clamp(timeout / 3, milliseconds(2000), milliseconds(10'000));
  std::unique_ptr<Store> store;
  if (access.address.any.sa_family != AF_UNSPEC) {
    attempt([&] {
      store = connect_store(access, patience, server);
      begin_joining(*store, control.rank());
    });
  }
  const auto failures = gather_values(control, failure, timeout + patience);
  for (int rank = 0; rank < control.size(); ++rank) {
    const char* const text = failures[rank].data();
    if (*text == 0) continue;
    return std::make_unique<NoStore>(
        concat("on rank ", rank, ", ", printable({text, strnlen(text, failure.size())})));
  }
  if (!store) return std::make_unique<NoStore>("rank 0 has sent no address");
  return store;
}

/// A pool of staging buffers for short host messages. Each has pinned memory and device memory.
class Staging {
 public:
  struct Place {
    std::shared_ptr<void> host;
    std::shared_ptr<void> device;
  };

  explicit Staging(std::shared_ptr<cuda::StreamPair> streams) : streams_(std::move(streams)) {}

  /// Returns a buffer for `bytes`. It reuses a returned one if possible, because pinning memory is
  /// slow and synchronizes with the device.
  Place take(std::size_t bytes) {
    const std::size_t capacity = capacity_for(bytes);
    if (const auto unused = free_.extract(capacity)) return std::move(unused.mapped());
    const cuda::DeviceScope scope(streams_->device());
    const std::size_t words = capacity / sizeof(unsigned);
    const auto unpin = [words](unsigned* host) { cuda::give_back_host_words(host, words); };
    std::shared_ptr<void> host(cuda::take_host_words(words), unpin);
    return {std::move(host), cuda::allocate(capacity, streams_->comm())};
  }
  /// Returns a buffer from take(bytes) to the pool. No copy may still be using it.
  void give_back(std::size_t bytes, Place place) {
    free_.emplace(capacity_for(bytes), std::move(place));
  }

 private:
  static std::size_t capacity_for(std::size_t bytes) {
    return std::bit_ceil(std::max<std::size_t>(bytes, 1024));
  }

  const std::shared_ptr<cuda::StreamPair> streams_;
  std::multimap<std::size_t, Place> free_;  // by capacity
};

class StagedWork final : public Work {
 public:
  /// @param interrupt  is called during a long wait, and throws to end it
  StagedWork(std::shared_ptr<Link> link, std::shared_ptr<Staging> staging, const Transfer& message,
             std::function<void()> interrupt)
      : link_(std::move(link)),
        staging_(std::move(staging)),
        message_(message),
        interrupt_(std::move(interrupt)),
        place_(staging_->take(message.bytes)) {}
  ~StagedWork() override { staging_->give_back(message_.bytes, std::move(place_)); }
  StagedWork(const StagedWork&) = delete;
  StagedWork& operator=(const StagedWork&) = delete;

  void post(Batches& batches) {
    const cudaStream_t stream = link_->streams->comm();
    HostCopy host_copy;
    if (message_.sends) {
      std::memcpy(place_.host.get(), message_.data, message_.bytes);
      cuda::check(cudaMemcpyAsync(place_.device.get(), place_.host.get(), message_.bytes,
                                  cudaMemcpyHostToDevice, stream),
                  "cudaMemcpyAsync");
    } else {
      host_copy = {place_.host.get(), place_.device.get(), message_.bytes};
    }
    batch_ = batches.add({message_.sends, message_.peer, place_.device.get(), message_.bytes},
                         host_copy);
  }

  void wait(Deadline deadline) override {
    BYZCCL_CHECK(batch_->launched, "a message was waited for inside its batch");
    // A short wait is no evidence against a peer. But the report must come before half of the
    // timeout, when the FailureWatch would name the batch's first peer as the awaited one.
    Deadline next_poll = Clock::now() + (deadline - Clock::now()) / 5 * 2;
    while (!batch_->done.reached()) {
      link_->poll();
      if (Clock::now() > deadline) throw late();
      if (Clock::now() > next_poll) {
        interrupt_();
        next_poll = Clock::now() + kStorePoll;
      }
      pause_for(kPoll);
    }
    link_->comm->poll();  // the event also completes after abort()
    if (!message_.sends) std::memcpy(message_.data, place_.host.get(), message_.bytes);
  }

 private:
  PeerError late() const {
    const int peer = only_peer(batch_->messages);
    const std::string who = peer == PeerError::kAny ? "some rank" : concat("rank ", peer);
    return {peer, true, who + " did not answer in time"};
  }

  const std::shared_ptr<Link> link_;
  const std::shared_ptr<Staging> staging_;
  const Transfer message_;
  const std::function<void()> interrupt_;
  Staging::Place place_;
  std::shared_ptr<Batch> batch_;
};

class StagedControl final : public Transport {
 public:
  StagedControl(std::shared_ptr<Link> link, int rank, int size)
      : link_(std::move(link)),
        staging_(std::make_shared<Staging>(link_->streams)),
        batches_(link_, 0),
        rank_(rank),
        size_(size) {
    link_->ending->keep(staging_);
    store_ = set_up_store(*this, link_->timeout);
  }

  int rank() const override { return rank_; }
  int size() const override { return size_; }
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes, Channel) override {
    return post({true, peer, const_cast<void*>(data), bytes});
  }
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel) override {
    return post({false, peer, data, bytes});
  }
  void start_batch() override {
    if (has_failed()) throw_if_blamed();
    batches_.start();
  }
  void end_batch() override { batches_.end(); }
  Store& store() override { return *store_; }
  void abort() noexcept override { link_->comm->abort(); }
  bool let_go() const noexcept override { return link_->comm->let_go(); }

 private:
  bool has_failed() { return store_ && collective::somebody_failed(*this); }

  /// A straggler cannot tell from NCCL that it was late, and would contest the verdict.
  void throw_if_blamed() {
    if (const auto verdict = collective::verdict_against(*this)) throw TransportError(*verdict);
  }

  /// A batch does not show whom it waits for. All waiting ranks must therefore report a failure,
  /// which leaves the missing ones as those without a report.
  void throw_if_failed() {
    if (!has_failed()) return;
    throw_if_blamed();
    throw collective::InterruptedError();
  }

  std::unique_ptr<Work> post(const Transfer& message) {
    transport::check_peer(message.peer, rank_, size_);
    if (message.bytes == 0) return std::make_unique<transport::NoMessage>();
    auto work =
        std::make_unique<StagedWork>(link_, staging_, message, [this] { throw_if_failed(); });
    work->post(batches_);
    return work;
  }

  const std::shared_ptr<Link> link_;
  const std::shared_ptr<Staging> staging_;
  Batches batches_;
  const int rank_;
  const int size_;
  std::unique_ptr<Store> store_;  // null while the constructor sets it up
};

}  // namespace

std::shared_ptr<Transport> staged_control(std::shared_ptr<Link> link, int rank, int size) {
  return std::make_shared<StagedControl>(std::move(link), rank, size);
}

}  // namespace byzccl::nccl
