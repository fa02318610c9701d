// SPDX-License-Identifier: MIT
// Takes the warnings of a C++ loop to the program, and those of its communicator to the run log.

#pragma once

#include <c10/util/Exception.h>

#include <byzccl/options.hpp>
#include <exception>
#include <mutex>
#include <utility>
#include <vector>

#include "csrc/health/reporter.hpp"
#include "csrc/path/path.hpp"

namespace byzccl::torch {

/// The class is thread-safe. The communicator shares it, because that may outlive the monitor.
class WarningSink {
 public:
  /// @param options  as the program has given them
  explicit WarningSink(CommunicatorOptions options) : options_(std::move(options)) {}

  /// If the program's function throws, rethrow() does so later, because this rank must first
  /// finish what it does together with the others.
  void show(const Warning& warning) {
    const std::lock_guard lock(mutex_);
    try {
      deliver(warning);
    } catch (...) {
      if (!thrown_) thrown_ = std::current_exception();
    }
  }

  void rethrow() {
    const std::lock_guard lock(mutex_);
    if (thrown_) std::rethrow_exception(std::exchange(thrown_, nullptr));
  }

  /// Serves as CommunicatorOptions::on_warning.
  void relay(const Warning& given) {
    constexpr std::size_t kMostKept = 16;
    const Warning warning = health::with_advice(given);
    const std::lock_guard lock(mutex_);
    if (reporter_ != nullptr) {
      reporter_->record_warning(warning);
    } else if (unrecorded_.size() < kMostKept) {
      unrecorded_.push_back(warning);
    }
    deliver(warning);
  }

  /// The reporter gets the warnings so far, and all later ones until the next call. It may be null.
  void record_in(health::Reporter* reporter) {
    const std::lock_guard lock(mutex_);
    reporter_ = reporter;
    for (const Warning& warning : std::exchange(unrecorded_, {})) {
      if (reporter != nullptr) reporter->record_warning(warning);
    }
  }

 private:
  void deliver(const Warning& warning) const {
    if (options_.on_warning || options_.warn) return give_warning(options_, warning);
    TORCH_WARN("byzccl: ", warning.text());
  }

  const CommunicatorOptions options_;
  std::recursive_mutex mutex_;  // A warning that cannot be logged causes another.
  health::Reporter* reporter_ = nullptr;
  std::vector<Warning> unrecorded_;
  std::exception_ptr thrown_;
};

}  // namespace byzccl::torch
