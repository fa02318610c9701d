// SPDX-License-Identifier: MIT
// The ranks that are left after a loss, as Survival needs them.

#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "byzccl/communicator.hpp"
#include "csrc/recovery/key_store.hpp"
#include "csrc/recovery/members.hpp"

namespace byzccl::recovery {

class Survivors {
 public:
  /// `size` ranks, this one as `rank`, meet under keys that begin with `prefix`. There are none
  /// yet.
  struct Place {
    std::string prefix;
    int rank;
    int size;
    std::function<void()> interrupt;  ///< called often; what it throws ends the meeting
  };

  virtual ~Survivors() = default;
  /// The store that these ranks alone share. Nobody else writes keys there that begin with "left/"
  /// or "ended/". Each call of it ends within `limit`.
  virtual std::unique_ptr<KeyStore> store(std::chrono::milliseconds limit) = 0;
  /// Returns when every rank has called it: the newcomers that most of them see.
  /// @throws TransportError
  virtual std::vector<int> confirm(const std::vector<int>& left) = 0;
  /// Gives new messages among them. @throws TransportError, with their numbers at the place
  virtual std::shared_ptr<Transport> connect(const Place& place) = 0;
  /// From now on exchanges are among `left`. @param first_step  as in CommunicatorOptions
  virtual void go_on(Members left, std::shared_ptr<Transport> transport,
                     std::int64_t first_step) = 0;
  /// The calls that this rank has begun on its present communicator, of any kind; 0 once
  /// that is closed.
  virtual std::int64_t calls() = 0;
  /// Makes a call that fails on all ranks, and does not wait for it.
  virtual void refuse(const std::string& reason) = 0;
};

/// The report of an exchange that may have to be made again, once all of it is done, on a device
/// too.
/// @param patience  after a loss, with a device that first ends the caller's own work
/// @throws CudaError instead of a TransportError if the device does not let go of the vectors: as
///         long as it may write to them, this rank cannot go on
Report await_result(byzccl::Pending& pending,
                    std::chrono::milliseconds patience = std::chrono::minutes(1));

}  // namespace byzccl::recovery
