// SPDX-License-Identifier: MIT
// Watches a device's progress through planned calls, and finds the ranks that it is waiting for.
//
// No host message shows which rank is late. A rank whose device has stalled therefore writes to the
// store how many checks it has begun, and the ranks that have not written as much are missing.
// While the device makes progress, the store is not accessed.

#pragma once

#include <byzccl/transport.hpp>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/device/planned.hpp"
#include "csrc/faults/waits.hpp"
#include "csrc/path/path.hpp"

namespace byzccl {

/// One or more ranks have not launched a planned call in time.
class MissingRanksError : public PeerError {
 public:
  MissingRanksError(std::vector<int> ranks, bool is_early)
      : PeerError(ranks.front(), true, "it has not launched the call"),
        ranks_(std::move(ranks)),
        is_early_(is_early) {}
  const std::vector<int>& ranks() const noexcept { return ranks_; }
  /// Whether another rank's failure has ended the wait before its timeout.
  bool is_early() const noexcept { return is_early_; }

 private:
  std::vector<int> ranks_;
  bool is_early_;
};

/// Finds the ranks that have not begun one check. In a large group it looks only at the ranks that
/// follow this one, until it has found a few that have.
class StragglerSearch {
 public:
  StragglerSearch(int rank, int size) : rank_(rank), size_(size) {}
  /// Returns at most `limit` ranks. A later call begins with the first of them.
  std::vector<int> find(int limit, const std::function<bool(int rank)>& has_begun);

 private:
  int rank_;
  int size_;
  int begun_ = 0;  // So many ranks at the start of the search have begun the check.
};

/// It shares no unguarded state with the launching thread, which may be blocked in CUDA.
class PlanWatch {
 public:
  PlanWatch(const PlannedDevice& device, Transport& transport, collective::Waits& waits,
            const Path& path);

  /// @throws PeerError  if the plans differ, the transport has failed, or the device has stalled
  ///     for the timeout or while another rank has failed
  /// @throws TransportError  if the other ranks have already blamed this one
  void poll();
  /// Whether the last poll() found the device between two calls.
  bool is_idle() const { return seen_.stage == PlanProgress::Stage::kIdle; }

 private:
  void poll_device();
  void poll_stall();
  std::string key_of(int rank) const;
  /// Returns at most `limit` missing ranks, and none if there is no store.
  std::vector<int> find_missing(int limit);

  const PlannedDevice& device_;
  Transport& transport_;
  collective::Waits& waits_;
  const Path& path_;
  PlanProgress seen_;
  Deadline since_;      // when the device made its last progress
  Deadline next_poll_;  // when the store is accessed next
  StragglerSearch search_{transport_.rank(), transport_.size()};
  bool has_written_ = false;  // whether the store has this rank's progress
};

}  // namespace byzccl
