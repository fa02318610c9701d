// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/watchdog.hpp"

#include <unistd.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstdio>
#include <utility>

namespace byzccl::bench {

void print_error(const std::string& who, const std::string& message) {
  std::fprintf(stderr, "%s: %s\n", who.c_str(), message.c_str());
}

void exit_with_error(const std::string& who, const std::string& message) {
  print_error(who, message);
  _exit(1);
}

Watchdog::Watchdog(std::string who) : who_(std::move(who)), thread_([this] { watch(); }) {}

Watchdog::~Watchdog() {
  {
    const std::lock_guard lock(mutex_);
    is_stopped_ = true;
  }
  changed_.notify_one();
  thread_.join();
}

void Watchdog::expect(std::string work, double seconds) {
  constexpr double kYear = 365.0 * 24 * 3600;  // A longer time could overflow the clock.
  const std::lock_guard lock(mutex_);
  work_ = std::move(work);
  seconds_ = std::ceil(std::min(seconds, kYear));
  deadline_ = std::chrono::steady_clock::now() + std::chrono::seconds(std::llround(seconds_));
  changed_.notify_one();
}

void Watchdog::watch() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return is_stopped_ || !work_.empty(); });
  while (!is_stopped_) {
    if (std::chrono::steady_clock::now() >= deadline_)
      exit_with_error(who_, concat("timeout: ", work_, " did not end within ", seconds_, " s"));
    const auto deadline = deadline_;
    changed_.wait_until(lock, deadline);
  }
}

}  // namespace byzccl::bench
