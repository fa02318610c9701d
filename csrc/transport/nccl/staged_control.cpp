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

#include "csrc/device/cuda/host_words.hpp"
#include "csrc/faults/faults.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "csrc/transport/endpoint.hpp"
#include "csrc/transport/nccl/store_setup.hpp"

namespace byzccl::nccl {
namespace {

constexpr std::chrono::microseconds kPoll{20};
constexpr std::chrono::milliseconds kStorePoll{1};  // Reading the store sends no message.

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
        batches_(link_),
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
    throw PeerError(PeerError::kAny, true, "another rank has given up");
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
