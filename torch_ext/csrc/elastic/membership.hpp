// SPDX-License-Identifier: MIT
// How processes of a job agree, over their store alone, on who forms the next group.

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

/// Processes that are in no group call, and see who else does.
///
/// Each group has one successor at most, which whoever first sees all that it waits for writes on
/// the store. At least `least` must call, more than half of the job's processes. So no group can be
/// formed beside one that still trains: that has more than half as well.
///
/// Each process calls under a name that contains its Claim, so the list of a group's members also
/// says which of them provide the state.
class Membership {
 public:
  /// Processes that have just met.
  struct Group {
    c10::intrusive_ptr<c10d::Store> store;  ///< empty, and theirs alone
    int rank;
    int size;
    Job job;
    bool votes;  ///< whether this process is one of the state_sources()
  };

  /// The steps that differ between C++ and Python programs.
  struct Process {
    /// Ends what this process has in its group.
    std::function<void()> leave;
    /// Connects, and takes over what most of the voting ranks hold. Returns their step.
    /// @throws TransportError if a rank is lost meanwhile
    std::function<std::int64_t(const Group&)> enter;
    std::function<void(const std::string&)> warn;  ///< may be null
    std::function<void()> interrupt;               ///< as MeetingOptions::interrupt
  };

  /// As Rendezvous. @throws InvalidArgument
  Membership(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, int least,
             std::chrono::milliseconds timeout);

  /// The processes in the present group, ascending. Any thread.
  std::vector<int> ranks() const;

  /// Leaves the present group and enters the next one; a further one if a rank is lost meanwhile.
  /// @param left     the ranks of the present group that are not lost
  /// @param waiting  the processes that these have seen calling
  /// @param step     the step that this process holds
  /// @throws TransportError if nobody comes for twice the timeout; DriftError as state_sources();
  ///         what else `process` throws
  std::int64_t join(const std::vector<int>& left, const std::vector<int>& waiting,
                    std::int64_t step, const Process& process);

 private:
  /// A group that is to be formed.
  struct Formation {
    std::string id;
    recovery::HeartbeatNames names;
    bool is_first = false;
  };

  Formation gather(const std::set<int>& wanted, const std::string& name,
                   std::chrono::milliseconds patience, const Process& process);
  bool may_lack_some(const recovery::HeartbeatNames& here, const std::set<int>& wanted,
                     Clock::duration quiet) const;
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
  TimedStore words_;
  bool is_survivor_ = false;
  mutable std::mutex mutex_;  // for threads that read ranks_ while join() sets it
  std::vector<int> ranks_;
};

}  // namespace byzccl::torch
