// SPDX-License-Identifier: MIT
// Injects a fault into selected messages of a bad rank, which otherwise runs the library's code.

#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <optional>
#include <random>
#include <utility>
#include <vector>

#include "support/faulty_transport.hpp"
#include "support/fitting_digests.hpp"

namespace byzccl::test {

struct Fault;

/// The messages that a fault affects.
struct Aim {
  int step = 0;  ///< the first call that may be affected
  Part part = Part::kHeader;
  int spared = 0;             ///< the number of unaffected messages to each peer before the fault
  std::uint32_t peers = ~0u;  ///< bit k selects the messages to rank k
};

/// An intended payload message, and the message that was sent instead. Payload between two ranks
/// arrives in order, so the receiver takes the k-th sent message for the k-th intended one.
struct Delivery {
  int step = 0;
  const Letter* meant = nullptr;
  const Bytes* sent = nullptr;  ///< null: nothing was sent
};

class Culprit {
 public:
  /// @param fault  null: all messages are correct
  /// @param parts  as CommunicatorOptions::parts
  Culprit(const Fault* fault, const Aim& aim, std::chrono::milliseconds limit, std::uint64_t seed,
          int parts)
      : fault_(fault), aim_(aim), limit_(limit), parts_(parts), random_(seed) {}

  /// Call this before any message of the next call is sent.
  void begin(int step) {
    step_ = step;
    told_before_ = std::exchange(told_, {});
    digests_.reset();
  }
  /// Implements FaultPlan::strike.
  void send(FaultyTransport& rank, Letter letter);

  /// Whether the fault has taken effect. It has not if it sent exactly the intended message, such
  /// as zeros instead of zeros.
  bool struck() const { return struck_; }
  /// Whether the rank changed its vote in a header, as any rank may, or sent a vector other than
  /// its own.
  bool has_voted() const { return has_voted_; }
  /// The payload for `peer`, in order. The result points to messages that live as long as this
  /// object.
  std::vector<Delivery> deliveries(int peer) const;

  // The following are for the implementations of faults.

  void post(FaultyTransport& rank, Letter letter);
  /// Sends `letter` after the next message to the same peer on the same channel.
  void hold_back(Letter letter) { held_back_.push_back(std::move(letter)); }
  /// The previous message of the same kind to the same peer, in this call or the previous one; null
  /// if there was none.
  const Letter* earlier(const Letter& letter) const;
  /// The message at the same position in the previous call, or earlier() if there was none.
  const Letter* counterpart(const Letter& letter) const;
  std::chrono::milliseconds limit() const { return limit_; }
  /// A random number in [0, below), the same on every machine.
  int draw(int below) { return static_cast<int>(random_() % static_cast<std::uint64_t>(below)); }
  /// A random rank other than this one and `peer`. With two ranks, it is `peer`.
  int victim(const FaultyTransport& rank, int peer);

 private:
  using Told = std::map<std::pair<int, Part>, std::vector<Letter>>;  // by peer

  bool is_aimed_at(const Letter& letter);
  void deliver(FaultyTransport& rank, Letter letter);
  void strike(FaultyTransport& rank, Letter letter);
  void send_held_back(FaultyTransport& rank, const Letter& behind);

  const Fault* const fault_;
  const Aim aim_;
  const std::chrono::milliseconds limit_;
  const int parts_;
  std::mt19937_64 random_;
  int step_ = 0;
  bool struck_ = false;
  bool has_voted_ = false;
  std::map<int, int> aimed_at_;                               // messages so far, by peer
  std::optional<std::vector<Letter>> posted_;                 // posted by the running Fault::strike
  Told told_;                                                 // the intended messages of this call
  Told told_before_;                                          // those of the previous call
  std::map<int, std::vector<std::pair<int, Letter>>> meant_;  // payload by peer, with its step
  std::map<int, std::vector<Bytes>> sent_;                    // payload by peer
  std::vector<Letter> held_back_;
  Bytes truth_;                            // the message that send() has got, if the fault fits
  std::optional<FittingDigests> digests_;  // for this call
};

}  // namespace byzccl::test
