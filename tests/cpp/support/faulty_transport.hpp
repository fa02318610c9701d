// SPDX-License-Identifier: MIT
// A transport that goes wrong when it is told to.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <string_view>
#include <vector>

#include "csrc/scheduler/scheduler.hpp"
#include "support/passing_transport.hpp"
#include "support/ranks.hpp"

namespace byzccl::test {

/// The messages of a collective, by their contents (docs/internals/collectives.md).
enum class Part : std::uint8_t {
  kHeader,
  kEcho,
  kAccount,
  kOwn,
  kRelayed,
  kSums,
  kCombined,
  kCount,
  kHeld,
  kDigest,
};
inline constexpr int kParts = 10;

std::string_view name(Part part);

/// A message that a rank means to send.
struct Letter {
  int peer = 0;
  Channel channel = Channel::kPayload;
  ContentTag tag = {};  ///< of payload
  Bytes bytes = {};
  const void* source = nullptr;  ///< of payload: where the rank has these bytes, while it sends

  Part part() const;
};

class FaultyTransport;

struct FaultPlan {
  enum class Kind {
    kNone,
    kFreeze,  ///< as FaultyTransport::freeze()
    kDie,     ///< as FaultyTransport::die()
  };
  Kind kind = Kind::kNone;
  int sends_before = 0;                ///< sends that still go out before the fault strikes
  std::chrono::milliseconds delay{0};  ///< before every wait: a slow rank
  bool store_fails = false;            ///< the store is out of reach
  int store_host = -1;                 ///< with whom it ended, as far as this rank knows
  /// Changes a message on its way out.
  std::function<void(int peer, Channel channel, std::span<std::byte> message)> rewrite = {};
  /// Called in place of each send: only the messages that it posts go out.
  std::function<void(FaultyTransport& rank, Letter letter)> strike = {};
};

/// Over any transport of the host, whether its ranks are threads on the real clock or in a
/// simulation.
class FaultyTransport final : public PassingTransport {
 public:
  FaultyTransport(std::shared_ptr<Transport> inner, FaultPlan plan);
  ~FaultyTransport() override;

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override;
  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override;
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override;
  Store& store() override;

  // For strikes.

  /// Sends a message now.
  void post(Letter letter);
  /// Stops as a stopped process does: alive to the others, and silent. No other thread of the rank
  /// reaches the store meanwhile. Returns after release().
  void freeze();
  /// As a killed process: its connections close, and it leaves no word. Returns after release().
  void die();

  /// Lets everything that the fault holds back go on. Call it before the transport's communicator
  /// is destroyed.
  void release();

 private:
  class Posted;
  std::unique_ptr<Work> deliver(Letter letter);

  const FaultPlan plan_;
  const std::unique_ptr<Store> broken_store_;
  int sends_ = 0;
  Posted* posted_ = nullptr;  // while a strike decides what goes out
  std::mutex mutex_;
  Condition changed_;
  bool frozen_ = false;
  bool released_ = false;
};

}  // namespace byzccl::test
