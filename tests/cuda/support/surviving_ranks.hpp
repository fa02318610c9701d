// SPDX-License-Identifier: MIT
// Ranks over the NCCL emulator that continue without lost ranks, as in the extension. They are
// threads that share a store and create new connections among the survivors.

#pragma once

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <byzccl/nccl.hpp>
#include <chrono>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "csrc/path/resolve.hpp"
#include "csrc/recovery/survival.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::test {

/// The control paths and the store of all ranks.
class MeetingPlace {
 public:
  /// Returns a rank's control transport once all ranks have arrived or the timeout expires. Like
  /// the extension's rendezvous, it polls `place.interrupt`, because other ranks may have exited
  /// after their last result.
  std::shared_ptr<Transport> end(const recovery::Survivors::Place& place,
                                 std::chrono::milliseconds timeout) {
    const Deadline deadline = Clock::now() + timeout;
    std::unique_lock lock(mutex_);
    Meeting& meeting = meetings_[place.prefix];
    if (meeting.come++ == 0) meeting.ends = local_transports(place.size);
    while (meeting.come < place.size && Clock::now() < deadline) {
      lock.unlock();
      if (place.interrupt) place.interrupt();
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
      lock.lock();
    }
    if (before_end) before_end(place.prefix, place.rank);
    return std::move(meeting.ends[static_cast<std::size_t>(place.rank)]);
  }

  /// If this hook throws, the rank exits with that error and is missing from the rendezvous.
  std::function<void(const std::string& prefix, int rank)> before_end = nullptr;

  class Keys final : public recovery::KeyStore {
   public:
    explicit Keys(MeetingPlace& place) : place_(place) {}
    void put(const std::string& key, const std::string& value) override {
      const std::lock_guard lock(place_.mutex_);
      place_.words_[key] = value;
    }
    std::optional<std::string> get(const std::string& key) override {
      const std::lock_guard lock(place_.mutex_);
      const auto word = place_.words_.find(key);
      return word == place_.words_.end() ? std::nullopt : std::optional(word->second);
    }
    std::string put_first(const std::string& key, const std::string& value) override {
      const std::lock_guard lock(place_.mutex_);
      return place_.words_.try_emplace(key, value).first->second;
    }
    bool has(const std::vector<std::string>& keys) override {
      return std::all_of(keys.begin(), keys.end(),
                         [&](const std::string& key) { return get(key).has_value(); });
    }
    void remove(const std::vector<std::string>& keys) override {
      const std::lock_guard lock(place_.mutex_);
      for (const std::string& key : keys) place_.words_.erase(key);
    }

   private:
    MeetingPlace& place_;
  };

 private:
  struct Meeting {
    int come = 0;  ///< the number of ranks that have arrived
    std::vector<std::shared_ptr<Transport>> ends;
  };

  std::mutex mutex_;
  std::map<std::string, Meeting> meetings_;  // by prefix
  std::map<std::string, std::string> words_;
};

/// No grace period is needed: these tests stall a device either permanently or not at all.
constexpr std::chrono::milliseconds kPatience{0};

class NcclSurvivors final : public recovery::Survivors {
 public:
  NcclSurvivors(MeetingPlace& place, CommunicatorOptions options, Script script)
      : place_(place), options_(std::move(options)), script_(std::move(script)) {}

  Communicator& communicator() { return *communicator_; }

  std::unique_ptr<recovery::KeyStore> store(std::chrono::milliseconds) override {
    return std::make_unique<MeetingPlace::Keys>(place_);
  }
  std::vector<int> confirm(const std::vector<int>&) override {
    float vote = 0;
    Pending pending = communicator_->all_reduce(&vote, 1, DType::kFloat32, Rule::parse("median"));
    recovery::await_result(pending, kPatience);
    return {};
  }
  std::shared_ptr<Transport> connect(const Place& place) override {
    auto transport = nccl_transport(place_.end(place, options_.timeout), options_.timeout);
    return scripted(std::move(transport), script_);
  }
  void go_on(recovery::Members, std::shared_ptr<Transport> transport,
             std::int64_t first_step) override {
    options_.first_step = first_step;
    communicator_ = std::make_unique<Communicator>(std::move(transport), options_);
  }
  std::int64_t calls() override { return communicator_ ? communicator_->calls() : 0; }
  void refuse(const std::string& reason) override {
    communicator_->begin(Rule::parse("mean")).refuse(reason);
  }

 private:
  MeetingPlace& place_;
  CommunicatorOptions options_;
  const Script script_;  // Each new connection gets a fresh copy.
  std::unique_ptr<Communicator> communicator_;
};

/// One rank. What it reduces lies in the emulator's device memory, which is the host's.
class SurvivingRank {
 public:
  SurvivingRank(MeetingPlace& place, int rank, int size, const CommunicatorOptions& options,
                Script script = {}) {
    auto survivors = std::make_unique<NcclSurvivors>(place, options, std::move(script));
    own_ = survivors.get();
    const recovery::Members all = recovery::Members::all(size);
    own_->go_on(all, own_->connect({"first", rank, size, nullptr}), 0);
    survival_ = std::make_unique<recovery::Survival>(std::move(survivors), all, rank, size,
                                                     resolve(options, {size}));
  }

  /// Replaces x with the aggregate of the surviving ranks.
  void all_reduce(Bytes& x, const Rule& rule) {
    const Bytes given = x;
    survival_->settle([&](bool again) {
      if (again) x = given;
      last_ = own_->communicator().all_reduce(x.data(), std::ssize(x) / 4, DType::kFloat32, rule);
      recovery::await_result(*last_, kPatience);
    });
  }

  bool was_fused() { return last_ && last_->report().fused; }

  /// Whether the device may still touch the last vector.
  bool in_use() const { return last_ && last_->in_use(); }

 private:
  NcclSurvivors* own_;
  std::unique_ptr<recovery::Survival> survival_;
  std::optional<Pending> last_;
};

}  // namespace byzccl::test
