// SPDX-License-Identifier: MIT
// What the monitor needs from the language in which a job trains.

#pragma once

#include <byzccl/warning.hpp>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>

#include "csrc/health/json.hpp"
#include "csrc/health/messages.hpp"
#include "csrc/health/record.hpp"

namespace byzccl::health {

using Metrics = InOrder<std::string, double>;

/// The monitor holds no lock while it calls a method, so a method may take Python's GIL, and may
/// call the monitor. The methods that refer to "the sources" ask those that the host runs.
class Host {
 public:
  virtual ~Host() = default;

  virtual Language language() const { return Language::kCpp; }
  /// Shows a message to the user.
  virtual void log(const Warning& warning, Level level) = 0;
  /// Runs `work`, which may wait for a disk or the store. Python releases the GIL meanwhile.
  virtual void block(const std::function<void()>& work) { work(); }
  /// Lets another thread call RunLog::deliver_mail() soon. Any thread may call it.
  virtual void deliver_mail() = 0;

  /// Whether a rule reduces the job's gradients.
  virtual bool has_rule() { return true; }
  /// Leaves out the gradient of a voter with a faulty device. Returns false if no rule can.
  virtual bool exclude(int row) = 0;
  virtual void include(int row) = 0;
  /// Whether ranks update parameters that others use.
  virtual bool has_shards() { return false; }
  /// Returns the usual number of steps in an update of the model, or 0 if that is unknown.
  virtual std::int64_t reductions_per_update() = 0;
  /// From now on, the host should call Saves::before_save() whenever the model is saved.
  virtual void watch_saves() {}

  /// Returns the sums of the sources' metrics, without the prefix "byzccl/".
  virtual Metrics metrics() = 0;
  /// Returns the sources' counts that a checkpoint keeps.
  virtual Counters counters() = 0;
  /// Gives the sources the counters of a checkpoint, which may lack any of them.
  /// @param has_loaded  whether the model may have got other values
  virtual void resume(const Counters& counters, bool has_loaded) = 0;
  /// Runs when OnFault first stops the job, for what was found in that step.
  virtual void before_stop(std::int64_t step) = 0;
  /// Returns the sources' fields for the start entry of the run log.
  virtual Json log_header() = 0;
  /// Returns another file for the run log, if other ranks write this one.
  virtual std::filesystem::path own_log(const std::filesystem::path& path) { return path; }
  /// Writes the sources' entries from that step on that still hold, after this rank took the log.
  virtual void repeat_entries(std::int64_t since) = 0;
};

}  // namespace byzccl::health
