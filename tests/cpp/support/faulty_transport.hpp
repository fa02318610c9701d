// SPDX-License-Identifier: MIT
// A scripted transport whose rank can also stop, die, straggle, and lose or repeat messages.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <string_view>
#include <vector>

#include "csrc/scheduler/scheduler.hpp"
#include "support/ranks.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::test {

/// The kinds of messages in a collective.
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

/// A message that a rank is about to send.
struct Letter {
  int peer = 0;
  Channel channel = Channel::kPayload;
  ContentTag tag = {};  ///< payload only
  Bytes bytes = {};
  const void* source = nullptr;  ///< payload only: the rank's own buffer, valid during the send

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
  int sends_before = 0;                ///< the number of sends that succeed before the fault
  std::chrono::milliseconds delay{0};  ///< before every wait for a receive: a slow rank
  bool store_fails = false;            ///< the store is unreachable
  int store_host = -1;                 ///< the store's host, as far as this rank knows
  Script script = {};
  /// Called instead of each send. Only the messages that it posts are sent.
  std::function<void(FaultyTransport& rank, Letter letter)> strike = {};
};

/// Wraps any host transport. Its ranks may be threads on the real clock or in a simulation.
class FaultyTransport final : public ScriptedTransport {
 public:
  FaultyTransport(std::shared_ptr<Transport> inner, FaultPlan plan);
  ~FaultyTransport() override;

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override;
  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override;
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override;
  Store& store() override;

  // The following are for FaultPlan::strike.

  /// Sends a message now.
  void post(Letter letter);
  /// Acts like a suspended process: its connections stay open, but it is silent. No other thread of
  /// the rank can reach the store meanwhile. Returns after release().
  void freeze();
  /// Acts like a killed process: its connections close, and it writes no report. Returns after
  /// release().
  void die();

  /// Unblocks everything that the fault has blocked. Call it before the transport's communicator is
  /// destroyed.
  void release();

 private:
  class Posted;
  std::unique_ptr<Work> deliver(Letter letter);

  const FaultPlan plan_;
  const std::unique_ptr<Store> broken_store_;
  int sends_ = 0;
  Posted* posted_ = nullptr;  // set while FaultPlan::strike runs
  std::mutex mutex_;
  Condition changed_;
  bool frozen_ = false;
  bool released_ = false;
};

}  // namespace byzccl::test
