// SPDX-License-Identifier: MIT
// The interface through which Survival communicates with and reconnects the surviving ranks.

#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "byzccl/communicator.hpp"
#include "csrc/recovery/members.hpp"
#include "csrc/store/key_store.hpp"

namespace byzccl::recovery {

class Survivors {
 public:
  /// A rendezvous of `size` ranks, in which this one is `rank`. It uses the keys that begin with
  /// `prefix`, none of which exist yet.
  struct Place {
    std::string prefix;
    int rank;
    int size;
    std::function<void()> interrupt;  ///< called often; it throws to abort the rendezvous
    int f = 1;                        ///< as in MeetingFailure
    std::vector<int> job_ranks = {};  ///< as in CommunicatorOptions
  };

  virtual ~Survivors() = default;
  /// The store that only these ranks share. No other code writes keys to it that begin with "left/"
  /// or "ended/". Each operation on it returns within `limit`.
  virtual std::unique_ptr<KeyStore> store(std::chrono::milliseconds limit) = 0;
  /// A barrier over all ranks. Returns the joining processes that most of the ranks see.
  /// @throws TransportError
  virtual std::vector<int> confirm(const std::vector<int>& left) = 0;
  /// Creates a new transport among the ranks of `place`.
  /// @throws TransportError, with ranks numbered as in `place`
  virtual std::shared_ptr<Transport> connect(const Place& place) = 0;
  /// Runs all further exchanges among `left`.
  /// @param first_step  as in CommunicatorOptions
  virtual void go_on(Members left, std::shared_ptr<Transport> transport,
                     std::int64_t first_step) = 0;
  /// The number of calls of any kind that this rank has begun on its current communicator; 0 once
  /// that is closed.
  virtual std::int64_t calls() = 0;
  /// Makes a call that fails on all ranks, and does not wait for it.
  virtual void refuse(const std::string& reason) = 0;
};

/// Waits until an exchange that may have to be repeated is complete, including its work on the
/// device, and returns its report.
/// @param patience  how long to wait after a loss for the device, which first finishes the caller's
///                  own work
/// @throws CudaError instead of a TransportError if the device does not release the vectors: this
///         rank cannot continue while the device may still write to them
Report await_result(byzccl::Pending& pending,
                    std::chrono::milliseconds patience = std::chrono::minutes(1));

}  // namespace byzccl::recovery
