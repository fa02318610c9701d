// SPDX-License-Identifier: MIT
// One rank of a group that goes on without lost ones: its caller, over the extension's own code.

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
  /// @param first  its messages to all ranks that there are at first
  Survivor(const LossScenario& scenario, int rank, std::shared_ptr<Transport> first,
           JobStore& store);
  ~Survivor();
  Survivor(const Survivor&) = delete;
  Survivor& operator=(const Survivor&) = delete;

  /// Makes the calls, until an error ends them, or all leave for a newcomer.
  std::vector<Ending> run();

  int process() const { return rank_ + 1; }
  bool is_honest() const { return villain_ == nullptr; }
  std::shared_ptr<Culprit> culprit() const { return culprit_; }
  /// Whether it has lied on the store.
  bool has_lied() const { return liar_.struck(); }

  /// As the system does when its process dies.
  void close_connections();
  /// Lets everything that a fault holds back go on.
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
  std::vector<std::weak_ptr<Transport>> connections_;   // of a villain
  std::vector<std::weak_ptr<FaultyTransport>> faulty_;  // over them
  Deadline newcomer_seen_ = Deadline::max();
  Others* others_ = nullptr;  // while it makes calls
  std::vector<Ending> endings_;
  bool refused_ = false;          // the rule needs more ranks than are left
  bool errs_afterwards_ = false;  // in the next exchange after a result

  std::mutex mutex_;
  Condition changed_;
  bool released_ = false;
};

/// The vector that `rank` brings to a call.
Bytes vector_of(const LossScenario& scenario, int rank, std::size_t step);

}  // namespace byzccl::test
