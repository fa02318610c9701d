// SPDX-License-Identifier: MIT
// How the processes of a job agree on the members of the next group, using only their store.

#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#include "csrc/recovery/heartbeat.hpp"
#include "csrc/recovery/state_sources.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

/// Processes that are in no group send heartbeats through the store, and read those of the others.
///
/// Each group has at most one successor. The first process that sees all the heartbeats it waits
/// for writes the member list to the store. A group needs at least `least` processes, and more than
/// half of the job, so none can form while another group is still training.
///
/// Each process sends its heartbeat under a name that contains its Claim, so a group's member list
/// also says which members provide the state.
class Membership {
 public:
  /// A group whose rendezvous has just completed.
  struct Group {
    c10::intrusive_ptr<c10d::Store> store;  ///< empty, and private to the group
    int rank;
    int size;
    Job job;
    bool votes;  ///< whether this process is one of the state_sources()
  };

  /// The steps that differ between C++ and Python programs.
  struct Process {
    /// Releases this process's resources in its current group.
    std::function<void()> leave;
    /// Connects, adopts the state that most voting ranks hold, and returns their step.
    /// @throws TransportError if a rank is lost meanwhile
    std::function<std::int64_t(const Group&)> enter;
    std::function<void(const Warning&)> warn;  ///< may be null
    std::function<void()> interrupt;           ///< as MeetingOptions::interrupt
  };

  /// The arguments are those of Rendezvous.
  /// @throws InvalidArgument
  Membership(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, int least,
             std::chrono::milliseconds timeout);

  /// The processes in the current group, in ascending order. Any thread may call this.
  std::vector<int> ranks() const;

  /// A group that this process proposes has all or none of each `ranks_per_voter` consecutive
  /// processes. Those that are left out wait for the rest of their voter.
  void use_voters(int ranks_per_voter) { ranks_per_voter_ = ranks_per_voter; }
  /// Keeps the voters of one more communicator whole, in addition to the present ones.
  void add_voters(int ranks_per_voter);
  /// Returns those of `processes` whose whole voter is among them.
  std::set<int> whole_voters(std::set<int> processes) const;

  /// Leaves the current group and enters the next one. Retries if a rank is lost meanwhile, unless
  /// Process::enter has blamed this process twice in a row.
  /// @param left     the surviving ranks of the current group
  /// @param waiting  the processes whose heartbeats those ranks have seen
  /// @param step     the step that this process holds
  /// @throws TransportError as Rendezvous::join(); DriftError as state_sources(); any other
  ///         exception that `process` throws
  std::int64_t join(const std::vector<int>& left, const std::vector<int>& waiting,
                    std::int64_t step, const Process& process);

 private:
  /// A group that is to be formed.
  struct Formation {
    std::string id;
    recovery::HeartbeatNames names;
    bool is_first = false;
  };

  Formation gather(const std::set<int>& wanted, const std::string& name, const Process& process);
  bool may_lack_some(const recovery::HeartbeatNames& next, const recovery::HeartbeatNames& here,
                     const std::set<int>& wanted, Clock::duration quiet) const;
  Formation newest(const std::string& name);
  void check_members(const Formation& formation);
  Formation read(const std::string& text) const;
  Group form(const Formation& formation, const Process& process);
  void clean(const std::string& present);

  const c10::intrusive_ptr<c10d::Store> store_;
  const int rank_;
  const int size_;
  const int least_;
  const std::chrono::milliseconds timeout_;
  TimedStore timed_store_;
  int ranks_per_voter_ = 1;
  bool is_survivor_ = false;
  mutable std::mutex mutex_;  // for threads that read ranks_ while join() sets it
  std::vector<int> ranks_;
};

}  // namespace byzccl::torch
