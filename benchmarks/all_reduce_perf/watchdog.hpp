// SPDX-License-Identifier: MIT
// Ends a process that waits for too long. NCCL's plain calls and MPI have no timeouts of their own.

#pragma once

#include <chrono>
#include <condition_variable>
#include <mutex>
#include <string>
#include <thread>

namespace byzccl::bench {

/// Prints "who: message" to stderr.
void print_error(const std::string& who, const std::string& message);

/// Prints the error, and exits with 1. No destructor runs, because it could wait for other ranks.
[[noreturn]] void exit_with_error(const std::string& who, const std::string& message);

class Watchdog {
 public:
  explicit Watchdog(std::string who);
  ~Watchdog();
  Watchdog(const Watchdog&) = delete;
  Watchdog& operator=(const Watchdog&) = delete;

  /// The process exits unless the next expect() or the destructor comes within `seconds`.
  /// @param work  the subject of the error's sentence
  void expect(std::string work, double seconds);

 private:
  void watch();

  const std::string who_;
  std::mutex mutex_;  // guards the members below
  std::condition_variable changed_;
  std::string work_;  // empty before the first expect()
  double seconds_ = 0;
  std::chrono::steady_clock::time_point deadline_;
  bool is_stopped_ = false;
  std::thread thread_;
};

}  // namespace byzccl::bench
