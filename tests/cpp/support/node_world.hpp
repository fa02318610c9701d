// SPDX-License-Identifier: MIT
// Simulates nodes without threads: the state of each node, and links that deliver frames in an
// order that a seed decides.

#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <random>
#include <utility>
#include <vector>

#include "csrc/node/state.hpp"

namespace byzccl::test {

/// The contents of the test's vectors.
struct Said {
  int rank;
  int kind;
  std::int64_t step;
};

/// The behaviour of a rank.
enum class Role : std::uint8_t {
  kHonest,
  kSlow,    ///< honest, and seldom gets a turn
  kCrash,   ///< honest until it crashes at a random moment
  kSilent,  ///< never sends
  kFuture,  ///< sends as many steps from the far future as a receiver buffers
  kReplay,  ///< sends step 0 repeatedly
  kLiar,    ///< sends an invalid frame after some honest steps
};

struct WorldPlan {
  std::uint64_t seed = 0;
  std::vector<Role> roles;  // [rank]
  int steps = 8;            // per honest rank
  int q = 1;                // own vector included
  node::Shape shape;
};

/// In each step, every honest rank publishes its vector to all others and collects q vectors,
/// including its own. If a step can no longer reach its quorum, the rank jumps to the step that the
/// others have reached.
class World {
 public:
  explicit World(WorldPlan plan);

  /// Runs until all honest ranks are done. A deadline passes only when nothing else can happen.
  /// @throws std::runtime_error if an invariant is violated
  void run();

  std::int64_t jumps() const { return jumps_; }
  std::int64_t deadlines() const { return deadlines_; }
  std::int64_t late() const { return late_; }
  std::int64_t cut_off() const { return cut_off_; }

 private:
  /// The arrival of a vector. Each rank records these in order.
  struct Arrival {
    int from;
    std::int64_t step;
  };
  struct Rank {
    explicit Rank(node::NodeState its) : state(std::move(its)) {}
    node::NodeState state;
    std::int64_t step = 0;
    bool published = false;
    bool crashed = false;
    std::vector<Arrival> arrivals;
    std::shared_ptr<std::int64_t> live = std::make_shared<std::int64_t>(0);
  };
  /// The messages in flight from one rank to another. A sender waits until its last one has
  /// arrived.
  struct Wire {
    std::deque<node::NodeMessage> way;
    std::optional<std::pair<node::NodeFrame, node::Fate>> vector_due;
    node::Vector vector;
    std::int64_t lies = 0;
  };

  Wire& wire(int from, int to) { return wires_[from * n_ + to]; }
  bool runs(int rank) const;
  bool is_honest(int rank) const;
  bool is_done(int rank) const { return ranks_[rank].step >= plan_.steps; }
  bool all_done() const;
  std::uint64_t draw(std::uint64_t below) { return random_() % below; }

  bool act(int rank);
  void pass_deadline();
  Quorum quorum_of(std::int64_t step, const Said& mine) const;
  void go_on(Rank& own, const QuorumError& error);
  bool publish(int rank);
  bool collect(int rank);
  bool load(int from, int to);
  bool lie(int from, int to);
  bool deliver(int from, int to);
  void check_collected(int rank, const Quorum& quorum, const Collected& collected);
  void check_rank(int rank);
  void check_end();

  const WorldPlan plan_;
  const int n_;
  std::mt19937_64 random_;
  std::vector<Rank> ranks_;
  std::vector<Wire> wires_;  // [from, to]
  std::int64_t jumps_ = 0;
  std::int64_t deadlines_ = 0;
  std::int64_t late_ = 0;
  std::int64_t cut_off_ = 0;
};

}  // namespace byzccl::test
