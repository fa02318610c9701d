// SPDX-License-Identifier: MIT
// A bad rank: which of its messages go wrong, and how. Its own code is the library's.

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

/// The messages that a fault strikes.
struct Aim {
  int step = 0;  ///< not before this call
  Part part = Part::kHeader;
  int spared = 0;             ///< so many of them to each peer go out as they should first
  std::uint32_t peers = ~0u;  ///< bit k: those to rank k
};

/// A message of payload as it was meant, and the message that was sent in its place. Between two
/// ranks payload arrives in order, so the k-th message sent is taken for the k-th one meant.
struct Delivery {
  int step = 0;
  const Letter* meant = nullptr;
  const Bytes* sent = nullptr;  ///< null: nothing
};

class Culprit {
 public:
  /// @param fault  null: all its messages are right
  /// @param parts  as CommunicatorOptions::parts
  Culprit(const Fault* fault, const Aim& aim, std::chrono::milliseconds limit, std::uint64_t seed,
          int parts)
      : fault_(fault), aim_(aim), limit_(limit), parts_(parts), random_(seed) {}

  /// Before anything of the next call is sent.
  void begin(int step) {
    step_ = step;
    told_before_ = std::exchange(told_, {});
    digests_.reset();
  }
  /// For FaultPlan::strike.
  void send(FaultyTransport& rank, Letter letter);

  /// Whether the fault has struck, and in which call first. It has not where all that went out was
  /// the message that was meant, such as zeros in place of zeros.
  bool struck() const { return struck_in_ >= 0; }
  int struck_in() const { return struck_in_; }
  /// Whether one of its headers asked for another weight of its vector, as any rank may, or it sent
  /// others another vector than its own.
  bool has_voted() const { return has_voted_; }
  /// The payload for `peer`, in order. It points to messages that live as long as this object.
  std::vector<Delivery> deliveries(int peer) const;

  // For faults.

  void post(FaultyTransport& rank, Letter letter);
  /// Sends `letter` behind the next message to its peer on its channel.
  void hold_back(Letter letter) { held_back_.push_back(std::move(letter)); }
  /// The message of the same part that went to the same peer before, in this call or in the last;
  /// null: there was none.
  const Letter* earlier(const Letter& letter) const;
  /// The one at the same place of the last call, or earlier() where that had none there.
  const Letter* counterpart(const Letter& letter) const;
  std::chrono::milliseconds limit() const { return limit_; }
  /// In [0, below), the same on every machine.
  int draw(int below) { return static_cast<int>(random_() % static_cast<std::uint64_t>(below)); }
  /// Another rank than this one and `peer`; with two ranks `peer`.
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
  int struck_in_ = -1;
  bool has_voted_ = false;
  std::map<int, int> aimed_at_;                               // messages so far, by peer
  std::optional<std::vector<Letter>> posted_;                 // by the strike under way
  Told told_;                                                 // in this call, as it was meant
  Told told_before_;                                          // in the last one
  std::map<int, std::vector<std::pair<int, Letter>>> meant_;  // payload by peer, with its step
  std::map<int, std::vector<Bytes>> sent_;                    // payload by peer
  std::vector<Letter> held_back_;
  std::optional<FittingDigests> digests_;  // of this call
};

}  // namespace byzccl::test
