// SPDX-License-Identifier: MIT
// The check that takes the place of the headers in a planned call: every rank tells all others the
// number of the plan that it has launched. The messages have the same size for every call of a
// communicator, so they match even if the calls do not. Under `sketched` they have room for a
// summary, and so cost no round of their own.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <utility>

#include "csrc/collective/subgroup.hpp"
#include "csrc/device/planned.hpp"

namespace byzccl::collective {

/// After a PeerError the object must live until the transport has been aborted.
class PlanCheck {
 public:
  PlanCheck(Subgroup& everybody, Device& device);

  /// Null if plans are not used or the vectors are on the host.
  PlannedDevice* on_device() const { return on_device_.get(); }
  /// PlannedDevice::step(), or null on the host.
  const std::int64_t* device_step() const { return on_device_ ? on_device_->step() : nullptr; }

  /// Checks begin once the ranks have compared their options in a first agreement.
  /// @param fused  whether the self-test of the fused kernels has passed
  void start(bool fused);
  bool has_started() const { return has_started_; }

  /// Returns whether all ranks have the same number. On a device it only enqueues the check and
  /// returns true, and PlannedDevice::progress() shows the outcome.
  /// @param summarized  the vector whose summary travels with the number
  /// @param measures  whether a device also computes CheckTable::measures
  /// @throws PeerError
  bool run(const LaunchedPlan& plan, const std::optional<rules::SketchedView>& summarized,
           bool measures = false);
  /// Returns whether run() has enqueued a check since the last call. The caller must then enqueue
  /// PlannedDevice::end() or end_bucket().
  bool close() { return std::exchange(is_open_, false); }
  /// CheckTable::weights of the last run(), if that began an exchange and used messages; or null.
  std::shared_ptr<void> weights() const { return table_.weights; }
  /// The table of the last run(), whose rows begin with the summaries.
  CheckTable take_summaries() { return std::move(table_); }

 private:
  void run_on_device(const LaunchedPlan& plan, const std::optional<rules::SketchedView>& summarized,
                     bool measures);
  bool run_on_host(unsigned number, const std::optional<rules::SketchedView>& summarized);

  Subgroup& everybody_;
  Device& device_;
  std::shared_ptr<PlannedDevice> on_device_;
  std::size_t summary_bytes_ = 0;
  bool has_started_ = false;
  bool is_fused_ = false;
  bool is_open_ = false;
  CheckTable table_;
};

}  // namespace byzccl::collective
