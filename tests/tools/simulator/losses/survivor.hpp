// SPDX-License-Identifier: MIT
// One rank of a group that continues without lost ranks. It calls the real recovery and rendezvous
// code.

#pragma once

#include <chrono>
#include <functional>
#include <memory>
#include <vector>

#include "csrc/scheduler/scheduler.hpp"
#include "support/faulty_transport.hpp"
#include "tests/tools/simulator/group.hpp"
#include "tests/tools/simulator/losses/job_store.hpp"
#include "tests/tools/simulator/losses/lies.hpp"
#include "tests/tools/simulator/losses/loss_scenario.hpp"

namespace byzccl::recovery {
class Survival;
}

namespace byzccl::test {

class Survivor {
 public:
  /// @param first  the rank's transport in the initial group
  Survivor(const LossScenario& scenario, int rank, std::shared_ptr<Transport> first,
           JobStore& store);
  ~Survivor();
  Survivor(const Survivor&) = delete;
  Survivor& operator=(const Survivor&) = delete;

  /// Makes the calls until an error ends them, or until all ranks leave to admit a newcomer.
  std::vector<Ending> run();

  int process() const { return rank_ + 1; }
  bool is_honest() const { return villain_ == nullptr; }
  std::shared_ptr<Culprit> culprit() const { return culprit_; }
  /// Whether the rank's Lie has been triggered.
  bool has_lied() const { return liar_.struck(); }

  /// Closes the connections, as the operating system does when a process dies.
  void close_connections();
  /// Unblocks everything that a fault has blocked.
  void release();

 private:
  class Others;

  std::shared_ptr<Transport> with_faults(std::shared_ptr<Transport> transport);
  void await_release();
  /// For each process of the job, whether this rank sees that it wants to join.
  std::vector<float> votes() const;
  void reduce(recovery::Survival& survival, std::size_t step);

  const LossScenario& scenario_;
  const int rank_;
  const Villain* const villain_;
  Liar liar_;
  const std::shared_ptr<RankStore> store_;
  std::shared_ptr<Transport> first_;
  std::shared_ptr<Culprit> culprit_;
  std::vector<std::weak_ptr<Transport>> connections_;   // bad ranks only
  std::vector<std::weak_ptr<FaultyTransport>> faulty_;  // the wrappers of connections_
  Deadline newcomer_seen_ = Deadline::max();
  Others* others_ = nullptr;  // valid during run()
  std::vector<Ending> endings_;
  bool refused_ = false;          // the rule needs more ranks than are left
  bool errs_afterwards_ = false;  // use a wrong rule in the next confirming exchange

  std::mutex mutex_;
  Condition changed_;
  bool released_ = false;
};

/// The vector that `rank` contributes to a call.
Bytes vector_of(const LossScenario& scenario, int rank, std::size_t step);

}  // namespace byzccl::test
