// SPDX-License-Identifier: MIT
// The part of a device that planned calls use (CommunicatorOptions::planned). Each call is a check
// that all ranks have launched the same plan, the reduction itself, and an end. The device reports
// its progress through them, so that the host can also watch the replays of CUDA graphs.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/device.hpp"

namespace byzccl {

/// What one rank contributes to a check.
struct LaunchedPlan {
  unsigned number = 0;       ///< 0: the call has no plan
  std::int64_t step = 0;     ///< the host's count of earlier exchanges
  bool begins_step = false;  ///< whether it is the first check of the exchange
};

struct PlanProgress {
  enum class Stage { kIdle, kChecking, kRunning, kMismatch };
  Stage stage = Stage::kIdle;
  unsigned checks = 0;  ///< the checks that have begun, modulo 2^30

  friend bool operator==(const PlanProgress&, const PlanProgress&) = default;
};

/// The copies of some device memory that the replays of a CUDA graph make.
class ReplayLog {
 public:
  using Record = std::vector<std::byte>;
  static constexpr unsigned kMostRecords = 16;

  virtual ~ReplayLog() = default;
  /// Returns the latest records that it has not returned before, oldest first. It waits for no
  /// replay. Thread-safe.
  virtual std::vector<Record> take() = 0;
};

class PlannedDevice {
 public:
  virtual ~PlannedDevice() = default;

  /// While the result lives, the calling thread may enqueue work on the Device, and its scratch
  /// memory is reused from earlier calls.
  /// @param capture  Device::capture_of() the caller's stream
  virtual std::shared_ptr<void> use_this_thread(std::uint64_t capture) = 0;

  /// Begins a check, and writes numbers [ranks]. Sum them over all ranks, and call compare().
  virtual void begin_check(const LaunchedPlan& plan, float* numbers) = 0;
  /// If the plans differ, the device stops until the transport has been aborted.
  virtual void compare(const LaunchedPlan& plan, const float* numbers) = 0;
  /// A whole check without messages. The self-test of the fused kernels must have passed.
  virtual void check_fused(const LaunchedPlan& plan) = 0;

  /// Call it in a capture, before end(). Each replay that has not failed then logs the
  /// concatenation of `pieces`, whose addresses and sizes must be multiples of 8.
  virtual std::shared_ptr<ReplayLog> log_replays(
      std::span<const std::span<const std::byte>> pieces) = 0;

  /// Ends the work that follows a check, and acts as Device::fill_nan_if_aborted(). If that work
  /// fails, the returned event is not reached before the transport has been aborted.
  /// @param step  receives *step(), in device memory; may be null
  virtual std::shared_ptr<const DeviceEvent> end(std::span<const std::span<std::byte>> results,
                                                 std::int64_t* step) = 0;

  /// The step of the current exchange in device memory. It counts the replays of graphs too.
  virtual const std::int64_t* step() const = 0;

  /// It also passes a fault of the fused kernels on to Transport::poll(). Thread-safe.
  virtual PlanProgress progress() const = 0;
  /// [ranks] The plan of each rank, once progress() has returned Stage::kMismatch.
  virtual std::vector<unsigned> numbers() const = 0;
};

}  // namespace byzccl
