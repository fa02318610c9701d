// SPDX-License-Identifier: MIT
// Vectors from other ranks that have not been collected yet. The inbox has no thread or clock of
// its own, and the caller must hold the lock.

#pragma once

#include <byzccl/node.hpp>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/base/job_ranks.hpp"
#include "csrc/node/frame.hpp"

namespace byzccl::node {

using Vector = std::shared_ptr<const void>;

/// What happens to a vector whose header has arrived.
enum class Fate : std::uint8_t {
  kKeep,
  kLate,      ///< its step was already collected, or a later one was requested
  kReplayed,  ///< its step is not after the last one of its kind; no honest node sends that
  kNoRoom,    ///< `kept` vectors are already waiting; no honest node sends that either
};

class Inbox {
 public:
  Inbox(int rank, int size, const Shape& shape);

  /// @throws InvalidArgument
  void check(const Quorum& quorum) const;

  /// Registers a vector's header. Unless this returns kNoRoom, the vector and arrive() follow.
  Fate announce(int from, int kind, std::int64_t step);
  /// Registers the vector for that rank's latest header. `vector` is null if it is not to be kept.
  void arrive(int from, int kind, std::int64_t step, Fate fate, Vector vector);
  /// Marks a rank as disconnected. Its vectors that have already arrived are kept.
  void lose(int from, const std::string& why);

  /// The number of vectors of that rank and kind that this node has released. The slot of a
  /// replayed vector is never released, so a rank that replays runs out of slots.
  std::int64_t freed(int from, int kind) const { return lane(from, kind).freed; }

  /// Discards the sources' vectors of steps before the quorum's, which frees slots for the vectors
  /// that are wanted.
  void begin(const Quorum& quorum);
  /// Returns the quorum's vectors if enough have arrived. Later vectors of that step are discarded.
  std::optional<Collected> take(const Quorum& quorum);
  bool has(const Quorum& quorum) const;
  /// Whether the quorum can still be reached, and the others have not moved on without this node.
  bool can_come(const Quorum& quorum) const;
  QuorumError failure(const Quorum& quorum, bool timed_out, const JobRanks& job_ranks = {}) const;

  const std::vector<PeerAccount>& accounts() const { return accounts_; }

 private:
  struct Letter {
    std::int64_t step;
    std::uint64_t ticket;  ///< order of arrival across all ranks
    Vector vector;         ///< null once taken
  };
  /// The vectors of one kind from one rank, in step order.
  struct Lane {
    std::deque<Letter> letters;  // at most `kept`
    std::int64_t newest = -1;    // step of the latest header
    std::int64_t floor = -1;     // steps up to this one are no longer wanted
    std::int64_t freed = 0;
    int held = 0;  // slots in use: letters, the vector in flight, and replayed vectors
  };
  enum class Standing : std::uint8_t { kHere, kMissing, kPassed, kGone };

  Lane& lane(int from, int kind) { return lanes_[from * shape_.kinds + kind]; }
  const Lane& lane(int from, int kind) const { return lanes_[from * shape_.kinds + kind]; }
  /// The quorum's sources without this rank, in ascending order.
  std::vector<int> sources(const Quorum& quorum) const;
  static int needed(const Quorum& quorum) { return quorum.q - (quorum.own ? 1 : 0); }
  const Letter* find(int from, const Quorum& quorum) const;
  Letter* find(int from, const Quorum& quorum) {
    return const_cast<Letter*>(std::as_const(*this).find(from, quorum));
  }
  Standing standing(int from, const Quorum& quorum) const;
  /// Whether as many sources as the quorum needs have reached a later step. The missing vectors may
  /// never arrive, and this node need not wait for a quorum that did not wait for it.
  bool has_gone_on(const Quorum& quorum) const;
  std::int64_t next_step(const Quorum& quorum) const;
  std::string describe(int from, int job_rank, const Quorum& quorum) const;
  void raise_floor(int from, int kind, std::int64_t step);

  const int rank_;
  const int size_;
  const Shape shape_;
  std::vector<Lane> lanes_;  // [rank, kind]
  std::vector<PeerAccount> accounts_;
  std::uint64_t tickets_ = 0;
};

}  // namespace byzccl::node
